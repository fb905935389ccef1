"""Determine from its bytecode for which message a suspended branch will wait last, and whether it can end at all.

A branch sends a reminder, and then waits for the signal ``withdraw``. While the reminder is being sent, the branch has
no wait for that signal, but one that is in the mailbox will end it. A history cannot show that, and the code can.
That matters in a race: a later message for another branch must not overtake the withdrawal (`raftoral.replay.rivalry`).
A third branch receives notes in a ``while True``. No note can end that branch, so no note has to be delayed.

A *last* effect is one after which the function can end without another that blocks. Only the names in its expression
are read, and nothing is called. So of a name that the code computes, such as ``f"withdraw-{claim}"``, only a prefix is
known, and any message with that prefix counts. If not even that is known, as for ``claim.signal()``, any message
counts that the workflow does not await by name elsewhere (`awaited_names`). No replay depends on the result.
It only makes the run's node delay a message (`raftoral.owner.barrier`).

The analysis has three stages. For ``yield from ReceiveSignal("withdraw")``:

1. `_rest_of` finds the last effects in a function's control flow (`_Graph`), and lists the *loads* in the expression of
   each: the global ``ReceiveSignal``, the constant ``"withdraw"``, and a call.
2. `_values` looks those up in the frame, and follows calls of generator functions (*helpers*).
3. `_inlets` pairs each class of wait among the values with the texts there: ``Inlet("signal", "withdraw")``.
"""

from __future__ import annotations

import dis
import re
from bisect import bisect_right
from enum import Enum
from functools import lru_cache
from inspect import CO_GENERATOR, getattr_static
from itertools import takewhile
from types import FunctionType, GeneratorType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from raftoral.introspection import read_global, read_member, stored_attribute
from raftoral.replay.effects.branches import Parallel, Race
from raftoral.replay.effects.topics import Topic
from raftoral.replay.effects.waits import AwaitCallback, Pending, ReceiveSignal, Update

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping
    from types import CodeType, FrameType

SIGNAL, UPDATE, CALLBACK = "signal", "update", "callback"

HELPERS_DEEP: Final = 4
"""How many calls of generator functions are followed."""

_ENDS: Final = frozenset({"RETURN_VALUE", "RAISE_VARARGS"})
_JUMPS: Final = frozenset({"JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT"})
_NOT_BLOCKING: Final = frozenset({"Log", "Checkpoint", "set", "Now", "respond"})
_OPERATORS: Final = frozenset(
    {"BUILD_STRING", "FORMAT_SIMPLE", "FORMAT_WITH_SPEC", "BINARY_OP", "BINARY_SLICE"}
)
_STORES: Final = ("STORE_FAST", "STORE_DEREF")
_VARIABLES: Final = ("LOAD_FAST", "LOAD_DEREF")


class Inlet(NamedTuple):
    """A way by which a message reaches a wait. A callback's ``name`` is its path.

    ``outbox`` says that a signal may come through the outbox table of the application's database.
    If the wait is in a `Parallel`, ``beside`` has the possible inlets of each wait there. All of those need a message.
    If ``is_prefix``, the code computes the name, and ``name`` is what it starts with. The ``others`` do not take it.
    """

    kind: str
    name: str
    outbox: bool = False
    beside: tuple[tuple[Inlet, ...], ...] = ()
    is_prefix: bool = False
    others: frozenset[Inlet] = frozenset()

    def takes(self, name: str) -> bool:
        """Return whether a message with this name may be for this inlet."""
        if not self.is_prefix:
            return name == self.name
        return name.startswith(self.name) and not any(each.takes(name) for each in self.others)


class _Load(NamedTuple):
    """A constant, a variable or an attribute in an expression; the end of a call; or `_OPERANDS`."""

    opname: str
    argument: Any


_OPERANDS: Final = _Load("OPERANDS", None)
"""Precedes the loads of an f-string, a subscript or an operator."""


class _Prefix(NamedTuple):
    """Among the values of an expression: what a text starts with that it computes."""

    text: str


class _Name(NamedTuple):
    """Follows the class of a wait: the prefixes of its computed name; None if that is an argument of its helper."""

    prefixes: list[str] | None


_FORMAT: Final = _Load("LOAD_ATTR", "format")
_WAIT: Final = _Load("LOAD_ATTR", "wait")
_ENOUGH: Final = _Load("LOAD_ATTR", "enough")
_METHODS: Final = {"wait": _WAIT, "enough": _ENOUGH}
"""These stand for themselves among the values of an expression, since their object may be unknown."""


class _Helper(NamedTuple):
    """A generator function among the values of an expression, with the values of each of its last effects."""

    last: list[list[Any]]


class _Rest(NamedTuple):
    """The last effects of a function from some point on, and whether it can end without any that blocks.

    ``ends`` has the names of the instructions by which it can end at all.
    """

    last: tuple[tuple[_Load, ...], ...]
    may_pass: bool
    may_block: bool
    ends: frozenset[str]


class Declared(NamedTuple):
    """The results of `last_inlets` and `may_end` for a generator that interprets another language."""

    last: Callable[[], Iterable[Inlet]]
    may_end: bool


_DECLARED: Final[WeakKeyDictionary[Any, Declared]] = WeakKeyDictionary()


def declare[G](generator: G, declared: Declared) -> G:
    """State what the bytecode of a generator does not show, and return the generator."""
    _DECLARED[generator] = declared
    return generator


def _frames(generator: object) -> list[FrameType] | Declared:
    """Return the frames of a suspended generator, innermost first; or what it has declared."""
    chain = []
    while type(generator) is GeneratorType and generator.gi_frame is not None:
        if (declared := _DECLARED.get(generator)) is not None:
            return declared
        chain.append(generator.gi_frame)
        generator = generator.gi_yieldfrom
    return chain[::-1]


def may_end(generator: object) -> bool:
    """Return whether a generator can ever return or raise."""
    if isinstance(frames := _frames(generator), Declared):
        return frames.may_end
    for frame in frames:
        if (ends := _rest_of(frame.f_code, frame.f_lasti).ends) != {"RETURN_VALUE"}:
            return bool(ends)  # An error may end the callers too.
    return True


def is_last(generator: object) -> bool:
    """Return whether a generator surely ends without another effect that blocks."""
    if isinstance(frames := _frames(generator), Declared):
        return False
    rests = (_rest_of(frame.f_code, frame.f_lasti) for frame in frames)
    return not any(rest.may_block for rest in rests)


def last_inlets(generator: object, inner: Iterable[Inlet] = ()) -> set[Inlet]:
    """Return the inlets of a generator's last waits. ``inner`` are those of the effect at which it is suspended."""
    if isinstance(frames := _frames(generator), Declared):
        return {*frames.last()}
    found = {*inner}
    for frame in frames:
        rest = _rest_of(frame.f_code, frame.f_lasti)
        # This outer frame must block again before it ends, so the waits of the inner frames are not last.
        if not rest.may_pass:
            found.clear()
        for loads in rest.last:
            found.update(_inlets([*_values(loads, frame.f_globals, frame.f_locals, 0)]))
    return found


def _inlets(values: list[Any]) -> Iterator[Inlet]:
    """Yield the inlets that an expression with these values may wait at."""
    starts = [n for n, each in enumerate(values) if _is_wait(each, values)]
    needs_all = _has(values, Parallel) and not (_has(values, Race) or _has(values, _ENOUGH))
    # In a `Parallel`, a wait's name must be its own, which follows it.
    waits = tuple(
        tuple(_inlets_of(values[n], values[n:stop] if needs_all else values))
        for n, stop in zip(starts, [*starts[1:], None], strict=False)
    )
    # A helper without a wait only takes steps.
    needed = [
        each
        for n, each in zip(starts, waits, strict=True)
        if each or type(values[n]) is not _Helper
    ]
    for inlets in waits:
        yield from (
            each._replace(beside=(*each.beside, *needed)) if needs_all else each for each in inlets
        )


def _has(values: list[Any], wanted: object) -> bool:
    return any(each is wanted for each in values)


def _is_wait(value: object, values: list[Any]) -> bool:
    if type(value) is Pending:
        return _has(values, _WAIT)
    return _has([ReceiveSignal, Update, AwaitCallback, _Helper], type(value)) or _has(
        [ReceiveSignal, Update], value
    )


def _inlets_of(wait: Any, values: list[Any]) -> Iterator[Inlet]:
    """Yield the inlets of a wait. If it is still a class, its name is one of the ``values``."""
    names = [str.__str__(each) for each in values if issubclass(type(each), str)]
    names += [each.signal_name for each in values if type(each) is Topic]
    if wait is ReceiveSignal:
        # The only reason to name this keyword is to set it to False.
        has_outbox = not any(_names(each, "outbox") for each in values)
        yield from _named(Inlet(SIGNAL, "", has_outbox), names, values)
    elif wait is Update:
        yield from _named(Inlet(UPDATE, ""), names, values)
    elif type(wait) is _Helper:
        arguments = [*names, *(each for each in values if type(each) in (Pending, _Prefix))]
        for last in wait.last:
            yield from _inlets([*last, *arguments])
    elif type(wait) is ReceiveSignal:
        yield Inlet(SIGNAL, wait.name, wait.outbox)
    elif type(wait) is Update:
        yield Inlet(UPDATE, wait.name)
    else:
        yield Inlet(CALLBACK, wait.path if type(wait) is Pending else wait.pending.path)


def _named(inlet: Inlet, names: list[str], values: list[Any]) -> Iterator[Inlet]:
    """Yield an inlet with each name that it may have."""
    yield from (inlet._replace(name=name) for name in names)
    arguments = [each.text for each in values if type(each) is _Prefix] or ([] if names else [""])
    for name in (each for each in values if type(each) is _Name):
        for prefix in arguments if name.prefixes is None else name.prefixes:
            yield inlet._replace(name=prefix, is_prefix=True)


def _names(keywords: object, name: str) -> bool:
    """Return whether a value is the tuple of a call's keywords, and has this one."""
    return type(keywords) is tuple and any(type(each) is str and each == name for each in keywords)


def _values(
    loads: tuple[_Load, ...], names: Mapping[str, Any], variables: Mapping[str, Any], depth: int
) -> Iterator[Any]:
    """Yield what an expression names, with a `_Helper` after each generator function."""
    value: Any = None
    has_helper = False
    for n, (opname, argument) in enumerate(loads, 1):
        value = _loaded(loads[n - 1], value, names, variables)
        # `loads[n]` is the next load. Reading `pending.token` only passes a callback's token on, and is no wait for it.
        if loads[n : n + 1] != (("LOAD_ATTR", "token"),) or type(value) is not Pending:
            yield value
        if loads[n - 1] == _OPERANDS or loads[n : n + 1] == (_FORMAT,):
            yield from map(_Prefix, _prefixes(loads[n - 1 :], names, variables))
        has_helper = has_helper or _flow_of(value) is not None
        if has_helper and type(value) in (FunctionType, MethodType) and not _flow_of(value):
            # It may compute the name that a helper gets.
            is_plain = type(value) is FunctionType
            yield from map(_Prefix, _prefixes_of_result(value) if is_plain else [""])
        if (value is ReceiveSignal or value is Update) and loads[n:]:
            is_argument = loads[n].opname in _VARIABLES and loads[n].argument not in variables
            yield _Name(None if is_argument else _prefixes(loads[n:], names, variables))
        if opname == "LOAD_ATTR" and argument in _METHODS:
            yield _METHODS[argument]
        if (helper := _flow_of(value)) and depth < HELPERS_DEEP:
            last = _rest_of(helper.__code__, -1).last
            yield _Helper([[*_values(each, helper.__globals__, {}, depth + 1)] for each in last])


def _prefixes(
    loads: tuple[_Load, ...], names: Mapping[str, Any], variables: Mapping[str, Any]
) -> list[str]:
    """Return what the text starts with that the first of some loads compute; nothing if they only name one."""
    is_operand = loads[0] == _OPERANDS
    first, *others = loads[is_operand:] or loads
    value = _loaded(first, None, names, variables)
    for load in takewhile(lambda load: load.opname == "LOAD_ATTR", others):
        if load == _FORMAT and issubclass(type(value), str):
            is_operand = True
            break
        value = _loaded(load, value, names, variables)
    if issubclass(type(value), str):
        return [re.split(r"[{%]", value)[0]] if is_operand else []
    if type(value) is FunctionType and not _flow_of(value) and not is_operand:
        return _prefixes_of_result(value)
    return [] if type(value) is Topic and not is_operand else [""]


def _prefixes_of_result(function: FunctionType) -> list[str]:
    """Return what the texts start with that a function returns, as one with ``return f"withdraw-{claim}"`` does."""
    found = []
    for loads in _graph_of(function.__code__).returned():
        # As an operand, a whole name is its own prefix, and a further call is not followed.
        operand = loads if loads[:1] == (_OPERANDS,) else (_OPERANDS, *loads)
        found += _prefixes(operand, function.__globals__, {})
    return found or [""]


def awaited_names(generator: object) -> frozenset[Inlet]:
    """Return the waits anywhere in a generator's functions and their helpers whose names or prefixes are known."""
    frames = _frames(generator)
    found: set[Inlet] = set()
    todo: list[tuple[CodeType, Mapping[str, Any]]] = (
        [] if isinstance(frames, Declared) else [(each.f_code, each.f_globals) for each in frames]
    )
    seen = {code for code, _ in todo}
    for code, names in todo:  # The list grows during iteration.
        for loads in _graph_of(code).loads.values():
            values = [*_values(loads, names, {}, HELPERS_DEEP)]
            # Among the texts of an expression that computes a name are the parts of that name.
            computes = any(type(each) is _Name and each.prefixes for each in values)
            known = (each for each in _inlets(values) if each.name)
            found.update(each for each in known if each.is_prefix or not computes)
            for helper in filter(None, map(_flow_of, values)):
                if helper.__code__ not in seen:
                    seen.add(helper.__code__)
                    todo.append((helper.__code__, helper.__globals__))
    return frozenset(found)


def _flow_of(value: Any) -> FunctionType | None:
    """Return the generator function that a value is; None if it is something else."""
    helper: Any = value.__func__ if type(value) is MethodType else value
    if type(helper) is FunctionType and helper.__code__.co_flags & CO_GENERATOR:
        return helper
    return None


def _loaded(load: _Load, last: Any, names: Mapping[str, Any], variables: Mapping[str, Any]) -> Any:
    """Return the value of a load that follows the value ``last``; None if it is unknown."""
    opname, argument = load
    if opname in ("LOAD_CONST", "CALL", _OPERANDS.opname):
        return argument
    if opname == "LOAD_GLOBAL":
        return read_global(names, argument)
    if opname != "LOAD_ATTR":
        return variables.get(argument)
    if issubclass(type(last), type) and not issubclass(last, Enum):
        # A class's descriptor is application code, such as an ORM's `Order.query`, and must not run.
        member = getattr_static(last, argument, None)
        return member.__func__ if type(member) in (staticmethod, classmethod) else member
    if argument == "value" and issubclass(type(last), Enum):
        return stored_attribute(last, "_value_")
    return (
        read_member(last, argument)
        if type(last) is ModuleType
        else stored_attribute(last, argument)
    )


@lru_cache(maxsize=64)
def _graph_of(code: CodeType) -> _Graph:
    return _Graph(code)


@lru_cache(maxsize=1024)
def _rest_of(code: CodeType, offset: int) -> _Rest:
    """Analyze a function that is suspended at ``offset``; -1 is its start. Exceptions are not followed."""
    graph = _graph_of(code)
    starts = graph.after(offset)
    reachable = graph.walk(starts, stops=set())
    assigned = graph.assigned(reachable)
    last = [
        tuple(_with_assigned(graph.loads[n], assigned))
        for n in sorted(reachable & graph.blocking)
        if graph.may_end(graph.following(n))
    ]
    may_block = bool(reachable & graph.blocking)
    return _Rest(tuple(last), graph.may_end(starts), may_block, graph.ends(starts, set()))


def _with_assigned(loads: tuple[_Load, ...], assigned: dict[str, list[_Load]]) -> Iterator[_Load]:
    """Put before each variable the loads of what the code may yet assign to it."""
    for load in loads:
        if load.opname in _VARIABLES:
            yield from assigned.get(load.argument, ())
        yield load


class _Graph:
    """The control flow of a function. An instruction is identified by its index ``n``."""

    def __init__(self, code: CodeType) -> None:
        self._all = instructions = [*dis.get_instructions(code)]
        self._index = {each.offset: n for n, each in enumerate(instructions)}
        # A `yield from` is a loop that starts with SEND, and has a YIELD_VALUE of its own.
        self._yields = [
            n
            for n, each in enumerate(instructions)
            if each.opname == "SEND"
            or (each.opname == "YIELD_VALUE" and instructions[n - 1].opname != "SEND")
        ]
        self.loads = {n: self._loads_of(n) for n in self._yields}
        self.blocking = {
            n
            for n, loads in self.loads.items()
            if _NOT_BLOCKING.isdisjoint(name for op, name in loads if op != "LOAD_CONST")
        }

    def _expression_start(self, n: int) -> int:
        """Return the first instruction of the expression of a yield or an assignment, which directly precedes it."""
        first, start = n, _start_of(self._all[n])
        while first and (_start_of(self._all[first - 1]) or start) >= start:
            first -= 1
        return first

    def _loads_of(self, n: int) -> tuple[_Load, ...]:
        """Return the loads in the expression of a yield or an assignment."""
        first = self._expression_start(n)
        found: list[tuple[tuple[int, ...], _Load]] = []
        for each in self._all[first:n]:
            at = _start_of(each)
            if each.opname in ("LOAD_CONST", "LOAD_GLOBAL", "LOAD_ATTR", "LOAD_DEREF"):
                found.append((at, _Load(each.opname, each.argval)))
            elif each.opname.startswith("LOAD_FAST"):
                found += ((at, _Load("LOAD_FAST", name)) for name in _variables_of(each))
            elif each.opname in ("CALL", "CALL_KW", "CALL_FUNCTION_EX"):
                found.append((at, _Load("CALL", None)))
            # An operator's instruction follows its operands, but its source starts with the first of them. Put one
            # `_OPERANDS` before that.
            elif each.opname in _OPERATORS:
                operand = next((k for k, (place, _) in enumerate(found) if place >= at), len(found))
                operands = [it for it in found[operand:] if it[1] is not _OPERANDS]
                found[operand:] = [(at, _OPERANDS), *operands]
        return tuple(load for _, load in found)

    def returned(self) -> list[tuple[_Load, ...]]:
        """Return the loads in the expression of each ``return``."""
        returns = (n for n, each in enumerate(self._all) if each.opname == "RETURN_VALUE")
        return [*map(self._loads_of, returns)]

    def assigned(self, reachable: set[int]) -> dict[str, list[_Load]]:
        """Return the loads of the values that some instructions assign, by variable. An effect's result is unknown."""
        found: dict[str, list[_Load]] = {}
        for n in sorted(reachable):
            if self._all[n].opname.startswith(_STORES):
                first = self._expression_start(n)
                if not any(first <= each < n for each in self._yields):
                    found.setdefault(_variables_of(self._all[n])[0], []).extend(self._loads_of(n))
        return found

    def after(self, offset: int) -> list[int]:
        """Return where a frame continues that is suspended at ``offset``."""
        passed = bisect_right(self._yields, offset, key=lambda n: self._all[n].offset)
        return self.following(self._yields[passed - 1]) if passed else [0]

    def following(self, n: int) -> list[int]:
        """Return the instructions that can follow one."""
        each = self._all[n]
        if each.opname in _ENDS or each.opname == "RERAISE":
            return []
        if each.opname == "LOAD_COMMON_CONSTANT" and "AssertionError" in each.argrepr:
            return []  # A failed `assert` is a bug, which parks the run and ends no branch.
        targets = [self._index[each.argval]] if each.opcode in dis.hasjump else []
        return targets if each.opname in _JUMPS or each.opname == "SEND" else [*targets, n + 1]

    def walk(self, starts: list[int], stops: set[int]) -> set[int]:
        """Return the instructions that are reachable without passing one of the ``stops``."""
        seen, todo = set[int](), [*starts]
        while todo:
            if (n := todo.pop()) not in seen and n < len(self._all):
                seen.add(n)
                todo += () if n in stops else self.following(n)
        return seen

    def may_end(self, starts: list[int]) -> bool:
        """Return whether the function can end before another effect that blocks."""
        return bool(self.ends(starts, self.blocking))

    def ends(self, starts: list[int], stops: set[int]) -> frozenset[str]:
        """Return the names of the instructions that can end the function before one of the ``stops``."""
        return _ENDS.intersection(self._all[n].opname for n in self.walk(starts, stops))


def _variables_of(instruction: dis.Instruction) -> tuple[str, ...]:
    return instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)


def _start_of(instruction: dis.Instruction) -> tuple[int, ...]:
    """Return the line and the column of an instruction's source; nothing if it has none."""
    at = instruction.positions
    return (at.lineno, at.col_offset or 0) if at and at.lineno else ()
