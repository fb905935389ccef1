"""Determine from its bytecode for which message a suspended branch will wait last, and whether one can end it.

A branch sends a reminder, and then waits for the signal ``withdraw``. While the reminder is being sent, the branch has
no wait for that signal, but one that is in the mailbox will end it. A history cannot show that, and the code can.
Another branch takes notes in a ``while True``. No note can end it, so none has to wait for anything.

A *last* effect is one after which the function can end without another that blocks. Only the names in its expression
are read, and nothing is called. So a name that the code computes is not found. No replay depends on the result: it only
makes an owner delay a message (`raftoral.owner.barrier`).
"""

from __future__ import annotations

import dis
from bisect import bisect_right
from functools import lru_cache
from inspect import CO_GENERATOR
from types import FunctionType, GeneratorType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from raftoral.introspection import read_global, read_member, stored_attribute
from raftoral.replay.effects.branches import Parallel, Race
from raftoral.replay.effects.topics import Topic
from raftoral.replay.effects.waits import AwaitCallback, Pending, ReceiveSignal, Update
from raftoral.replay.keys import DECISION

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping
    from types import CodeType, FrameType

SIGNAL, UPDATE, CALLBACK = "signal", "update", "callback"

HELPERS_DEEP: Final = 4
"""How many calls of generator functions are followed."""

_ENDS: Final = frozenset({"RETURN_VALUE", "RAISE_VARARGS"})
_JUMPS: Final = frozenset({"JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT"})
_NOT_BLOCKING: Final = frozenset({"Log", "Checkpoint", "set", "Now", "respond"})
_LISTENING: Final = frozenset({"ReceiveSignal", "Update", "Approval"})


class Inlet(NamedTuple):
    """A way by which a message reaches a wait. A callback's ``name`` is its path.

    If the wait is in a `Parallel`, ``beside`` has the possible inlets of each wait there. All of those need a message.
    """

    kind: str
    name: str
    outbox: bool = False
    beside: tuple[tuple[Inlet, ...], ...] = ()


class _Load(NamedTuple):
    """A constant, a variable or an attribute in an expression."""

    opname: str
    argument: Any


_WAIT: Final = _Load("LOAD_ATTR", "wait")
_ENOUGH: Final = _Load("LOAD_ATTR", "enough")
_METHODS: Final = {"wait": _WAIT, "enough": _ENOUGH}
"""These stand for themselves among the values of an expression, since their object may be unknown."""


class _Helper(NamedTuple):
    """A generator function among the values of an expression, with the values of each of its last effects."""

    last: list[list[Any]]


class _Rest(NamedTuple):
    """The last effects of a function from some point on, and whether it can end without any that blocks.

    ``ends`` has the names of the instructions by which it can end without another message, and ``ever_ends``
    those by which it can end at all. ``callees`` has the first load of each effect that can follow, by its index.
    """

    last: tuple[tuple[_Load, ...], ...]
    may_pass: bool
    may_block: bool
    ends: frozenset[str]
    ever_ends: frozenset[str]
    callees: dict[int, _Load]


class Declared(NamedTuple):
    """The results of `last_inlets` and `may_end` for a generator that interprets another language."""

    last: frozenset[Inlet]
    may_end: Callable[[Inlet], bool]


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


def may_end(generator: object, inlet: Inlet) -> bool:
    """Return whether a generator that gets a message at ``inlet`` can end without another. Steps may come between.

    After a decision, other messages may too: the steps that it permits must not follow an earlier withdrawal.
    """
    if isinstance(frames := _frames(generator), Declared):
        return frames.may_end(inlet)
    is_decision = inlet.kind == CALLBACK and inlet.name.endswith(DECISION)
    for frame in frames:
        ends = _rest_of(frame.f_code, frame.f_lasti).ever_ends if is_decision else _ends_of(frame)
        if ends != {"RETURN_VALUE"}:
            return bool(ends)  # An error may end the callers too.
    return True


def _ends_of(frame: FrameType) -> frozenset[str]:
    """Return `_Rest.ends` of a frame, where a helper that needs a message counts as a wait."""
    waits = frozenset(
        n
        for n, load in _rest_of(frame.f_code, frame.f_lasti).callees.items()
        if (helper := _flow_of(_loaded(load, None, frame.f_globals, frame.f_locals)))
        and not _rest_of(helper.__code__, -1).ends
    )
    return _rest_of(frame.f_code, frame.f_lasti, waits).ends


def is_last(generator: object) -> bool:
    """Return whether a generator surely ends without another effect that blocks."""
    if isinstance(frames := _frames(generator), Declared):
        return False
    rests = (_rest_of(frame.f_code, frame.f_lasti) for frame in frames)
    return not any(rest.may_block for rest in rests)


def last_inlets(generator: object, inner: Iterable[Inlet] = ()) -> set[Inlet]:
    """Return the inlets of a generator's last waits. ``inner`` are those of the effect at which it is suspended."""
    if isinstance(frames := _frames(generator), Declared):
        return {*frames.last}
    found = {*inner}
    for frame in frames:
        rest = _rest_of(frame.f_code, frame.f_lasti)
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
        yield from (Inlet(SIGNAL, name, has_outbox) for name in names)
    elif wait is Update:
        yield from (Inlet(UPDATE, name) for name in names)
    elif type(wait) is _Helper:
        arguments = [*names, *(each for each in values if type(each) is Pending)]
        for last in wait.last:
            yield from _inlets([*last, *arguments])
    elif type(wait) is ReceiveSignal:
        yield Inlet(SIGNAL, wait.name, wait.outbox)
    elif type(wait) is Update:
        yield Inlet(UPDATE, wait.name)
    else:
        yield Inlet(CALLBACK, wait.path if type(wait) is Pending else wait.pending.path)


def _names(keywords: object, name: str) -> bool:
    return type(keywords) is tuple and any(type(each) is str and each == name for each in keywords)


def _values(
    loads: tuple[_Load, ...], names: Mapping[str, Any], variables: Mapping[str, Any], depth: int
) -> Iterator[Any]:
    """Yield what an expression names, with a `_Helper` after each generator function."""
    value: Any = None
    for n, (opname, argument) in enumerate(loads, 1):
        value = _loaded(loads[n - 1], value, names, variables)
        if loads[n : n + 1] != (("LOAD_ATTR", "token"),) or type(value) is not Pending:
            yield value
        if opname == "LOAD_ATTR" and argument in _METHODS:
            yield _METHODS[argument]
        if (helper := _flow_of(value)) and depth < HELPERS_DEEP:
            last = _rest_of(helper.__code__, -1).last
            yield _Helper([[*_values(each, helper.__globals__, {}, depth + 1)] for each in last])


def _flow_of(value: Any) -> FunctionType | None:
    """Return the generator function that a value is; None if it is something else."""
    helper: Any = value.__func__ if type(value) is MethodType else value
    if type(helper) is FunctionType and helper.__code__.co_flags & CO_GENERATOR:
        return helper
    return None


def _loaded(load: _Load, last: Any, names: Mapping[str, Any], variables: Mapping[str, Any]) -> Any:
    """Return the value of a load that follows the value ``last``; None if it is unknown."""
    opname, argument = load
    if opname == "LOAD_CONST":
        return argument
    if opname == "LOAD_GLOBAL":
        return read_global(names, argument)
    if opname != "LOAD_ATTR":
        return variables.get(argument)
    return (
        read_member(last, argument)
        if type(last) is ModuleType
        else stored_attribute(last, argument)
    )


@lru_cache(maxsize=1024)
def _rest_of(code: CodeType, offset: int, waits: frozenset[int] = frozenset()) -> _Rest:
    """Analyze a function that is suspended at ``offset``; -1 is its start. Exceptions are not followed.

    ``waits`` are further effects that only a message ends.
    """
    graph = _Graph(code)
    starts = graph.after(offset)
    reachable = graph.walk(starts, stops=set())
    last = [
        graph.loads[n]
        for n in sorted(reachable & graph.blocking)
        if graph.may_end(graph.following(n))
    ]
    listening = {n for n, loads in graph.loads.items() if n in waits or _is_listening(loads)}
    return _Rest(
        tuple(last),
        graph.may_end(starts),
        bool(reachable & graph.blocking),
        graph.ends(starts, listening),
        graph.ends(starts, set()),
        {n: loads[0] for n, loads in graph.loads.items() if loads and n in reachable},
    )


def _is_listening(loads: tuple[_Load, ...]) -> bool:
    """Return whether an effect is a wait that only a message ends."""
    if any(
        name == "timeout" if op == "LOAD_ATTR" else _names(name, "timeout") for op, name in loads
    ):
        return False
    first = loads[1:2] if loads[:1] == (("LOAD_GLOBAL", "raftoral"),) else loads[:1]
    return any(op != "LOAD_CONST" and name in _LISTENING for op, name in first)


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
        self.loads = {n: tuple(self._loads_of(n)) for n in self._yields}
        self.blocking = {
            n
            for n, loads in self.loads.items()
            if _NOT_BLOCKING.isdisjoint(name for op, name in loads if op != "LOAD_CONST")
        }

    def _loads_of(self, n: int) -> Iterator[_Load]:
        """Yield the loads in the expression of a yield. They directly precede it."""
        first, start = n, _start_of(self._all[n])
        while first and (_start_of(self._all[first - 1]) or start) >= start:
            first -= 1
        for each in self._all[first:n]:
            if each.opname in ("LOAD_CONST", "LOAD_GLOBAL", "LOAD_ATTR", "LOAD_DEREF"):
                yield _Load(each.opname, each.argval)
            elif each.opname.startswith("LOAD_FAST"):
                names = each.argval if isinstance(each.argval, tuple) else (each.argval,)
                yield from (_Load("LOAD_FAST", name) for name in names)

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


def _start_of(instruction: dis.Instruction) -> tuple[int, ...]:
    """Return the line and the column of an instruction's source; nothing if it has none."""
    at = instruction.positions
    return (at.lineno, at.col_offset or 0) if at and at.lineno else ()
