"""Determine from its bytecode for which message a suspended branch will wait last.

A branch sends a reminder, and then waits for the signal ``withdraw``. While the reminder is being sent, the branch has
no wait for that signal, but one that is in the mailbox will end it. A history cannot show that, and the code can.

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
from raftoral.replay.effects.topics import Topic
from raftoral.replay.effects.waits import Pending, ReceiveSignal, Update

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping
    from types import CodeType

SIGNAL, UPDATE, CALLBACK = "signal", "update", "callback"

HELPERS_DEEP: Final = 4
"""How many calls of generator functions are followed."""

_ENDS: Final = frozenset({"RETURN_VALUE", "RAISE_VARARGS"})
_JUMPS: Final = frozenset({"JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT"})
_NOT_BLOCKING: Final = frozenset({"Log", "Checkpoint", "set", "Now", "respond"})


class Inlet(NamedTuple):
    """A way by which a message reaches a wait. A callback's ``name`` is its path."""

    kind: str
    name: str
    outbox: bool = False


class _Load(NamedTuple):
    """A constant, a variable or an attribute in an expression."""

    opname: str
    argument: Any


class _Rest(NamedTuple):
    """The last effects of a function from some point on, and whether it can end without any that blocks."""

    last: tuple[tuple[_Load, ...], ...]
    may_pass: bool


_DECLARED: Final[WeakKeyDictionary[Any, frozenset[Inlet]]] = WeakKeyDictionary()


def declare[G](generator: G, inlets: frozenset[Inlet]) -> G:
    """State the last waits of a generator that interprets another language, and return it."""
    _DECLARED[generator] = inlets
    return generator


def last_inlets(generator: object, inner: Iterable[Inlet] = ()) -> set[Inlet]:
    """Return the inlets of a generator's last waits. ``inner`` are those of the effect at which it is suspended."""
    chain = []
    while type(generator) is GeneratorType and generator.gi_frame is not None:
        if (declared := _DECLARED.get(generator)) is not None:
            return {*declared}
        chain.append(generator.gi_frame)
        generator = generator.gi_yieldfrom
    found = {*inner}
    for frame in reversed(chain):
        rest = _rest_of(frame.f_code, frame.f_lasti)
        if not rest.may_pass:
            found.clear()
        for loads in rest.last:
            found.update(_inlets([*_values(loads, frame.f_globals, frame.f_locals, 0)]))
    return found


def _inlets(values: list[Any]) -> Iterator[Inlet]:
    """Yield the inlets that an expression with these values may wait at."""
    names = [str.__str__(each) for each in values if issubclass(type(each), str)]
    names += [each.signal_name for each in values if type(each) is Topic]
    # The only reason to name this keyword is to set it to False.
    has_outbox = not any(type(each) is tuple and _names_outbox(each) for each in values)
    for value in values:
        if value is ReceiveSignal:
            yield from (Inlet(SIGNAL, name, has_outbox) for name in names)
        elif value is Update:
            yield from (Inlet(UPDATE, name) for name in names)
        elif type(value) is ReceiveSignal:
            yield Inlet(SIGNAL, value.name, value.outbox)
        elif type(value) is Update:
            yield Inlet(UPDATE, value.name)
        elif type(value) is Pending:
            yield Inlet(CALLBACK, value.path)


def _names_outbox(keywords: tuple[object, ...]) -> bool:
    return any(type(each) is str and each == "outbox" for each in keywords)


def _values(
    loads: Iterable[_Load], names: Mapping[str, Any], variables: Mapping[str, Any], depth: int
) -> Iterator[Any]:
    """Yield what an expression names, and what the last effects of the generator functions among that name."""
    value: Any = None
    for opname, argument in loads:
        if opname == "LOAD_CONST":
            value = argument
        elif opname == "LOAD_GLOBAL":
            value = read_global(names, argument)
        elif opname != "LOAD_ATTR":
            value = variables.get(argument)
        elif type(value) is ModuleType:
            value = read_member(value, argument)
        else:
            value = stored_attribute(value, argument)
        yield value
        helper: Any = value.__func__ if type(value) is MethodType else value
        is_flow = type(helper) is FunctionType and helper.__code__.co_flags & CO_GENERATOR
        if is_flow and depth < HELPERS_DEEP:
            for inner in _rest_of(helper.__code__, -1).last:
                yield from _values(inner, helper.__globals__, {}, depth + 1)


@lru_cache(maxsize=1024)
def _rest_of(code: CodeType, offset: int) -> _Rest:
    """Analyze a function that is suspended at ``offset``; -1 is its start. Exceptions are not followed."""
    graph = _Graph(code)
    reachable = graph.walk(graph.after(offset), stops=set())
    last = [
        graph.loads[n]
        for n in sorted(reachable & graph.blocking)
        if graph.may_end(graph.following(n))
    ]
    return _Rest(tuple(last), graph.may_end(graph.after(offset)))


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
        return any(self._all[n].opname in _ENDS for n in self.walk(starts, self.blocking))


def _start_of(instruction: dis.Instruction) -> tuple[int, ...]:
    """Return the line and the column of an instruction's source; nothing if it has none."""
    at = instruction.positions
    return (at.lineno, at.col_offset or 0) if at and at.lineno else ()
