"""Rebuilds from a function's bytecode what it yields, returns and assigns, and its control flow.

`raftoral.replay.bytecode.lookahead` asks for which message a suspended generator will wait. The source cannot answer
that, since a deploy may have replaced the file. So this module follows the interpreter's stack through the code, and
puts an expression in the place of each value. For ``yield from ReceiveSignal(f"withdraw-{claim}")`` it finds::

    Call(Global("ReceiveSignal"), args=(Joined((Constant("withdraw-"), Variable("claim"))),))

Only the instructions that build names and effects have a rule here. Any other leaves a `Computed`, which stands for
any value. So an instruction that a new Python adds makes the result less exact, and not wrong.
"""

from __future__ import annotations

import dis
from bisect import bisect_right
from dataclasses import dataclass, field
from functools import lru_cache
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable
    from types import CodeType


class Expression:
    """What the code computes in one place."""

    __slots__ = ()


@dataclass(eq=False, slots=True)
class Constant(Expression):
    """A literal. For a lambda, an inner function or a generator expression, ``value`` is the code object."""

    value: Any


@dataclass(eq=False, slots=True)
class Global(Expression):
    """A name of the module."""

    name: str


@dataclass(eq=False, slots=True)
class Variable(Expression):
    """A variable of this function, or of one around it."""

    name: str


@dataclass(eq=False, slots=True)
class Attribute(Expression):
    """``of.name``."""

    of: Expression
    name: str


@dataclass(eq=False, slots=True)
class Item(Expression):
    """``of[index]``."""

    of: Expression
    index: Expression


@dataclass(eq=False, slots=True)
class Each(Expression):
    """Any of the values that an iteration over ``of`` gives."""

    of: Expression


@dataclass(eq=False, slots=True)
class Result(Expression):
    """The value of ``yield from effect``."""

    effect: Expression


@dataclass(eq=False, slots=True)
class Call(Expression):
    """A call. ``unpacked`` stands for the arguments that ``*`` and ``**`` pass, whose number is unknown."""

    callee: Expression
    args: tuple[Expression, ...] = ()
    keywords: dict[str, Expression] = field(default_factory=dict)
    unpacked: tuple[Expression, ...] = ()


@dataclass(eq=False, slots=True)
class Joined(Expression):
    """The parts of an f-string, or the operands of ``+``."""

    parts: tuple[Expression, ...]


@dataclass(eq=False, slots=True)
class Display(Expression):
    """A list, tuple, set or dict that the code writes out, or builds by a comprehension. Only a dict has ``keys``."""

    values: list[Expression]
    keys: list[Expression] | None = None


@dataclass(eq=False, slots=True)
class Either(Expression):
    """One of several values, as in ``a if condition else b``."""

    options: tuple[Expression, ...]


@dataclass(eq=False, slots=True)
class Computed(Expression):
    """Any value. It may be an element of one of the ``inputs``, as with a slice."""

    inputs: tuple[Expression, ...] = ()


class Assignment(NamedTuple):
    """The instruction ``at`` gives a variable a value, or adds to the collection that the variable holds."""

    at: int
    value: Expression


ANYTHING: Final = Computed()
"""A value of which nothing is known."""
_NULL: Final = Computed()
"""A slot of the stack without a value, such as the one for ``self`` in the call of a plain function."""

_JUMPS: Final = frozenset({"JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT"})
# The prefixes of the instructions that put no new value on the stack.
_WITHOUT_RESULT: Final = (
    *("POP_", "STORE_", "DELETE_", "JUMP_", "NOP", "NOT_TAKEN", "RESUME", "END_FOR", "EXTENDED_ARG"),
    *("MAKE_CELL", "COPY_FREE_VARS", "RAISE_VARARGS", "RERAISE", "RETURN_VALUE", "PUSH_NULL"),
    # These do leave a value, but their operand can stand for it: a list for its iterator, for example.
    *("GET_ITER", "GET_YIELD_FROM_ITER", "FORMAT_SIMPLE", "MAKE_FUNCTION", "LOAD_FAST_AND_CLEAR"),
)  # fmt: skip
# The tests of `except` and `except*`, each with its distance from the clause's body.
_MATCHES: Final = {"CHECK_EXC_MATCH": 2, "CHECK_EG_MATCH": 3}
_ADDING_METHODS: Final = frozenset({"append", "add", "insert", "setdefault"})
_EXTENDING_METHODS: Final = frozenset({"extend", "update"})

type _Stack = list[Expression]


@lru_cache(maxsize=256)
def function_of(code: CodeType) -> Function:
    """Return the expressions and the control flow of a code object."""
    return Function(code)


class Function:
    """A function's expressions and control flow. An instruction is identified by its index, ``n``."""

    def __init__(self, code: CodeType) -> None:
        bytecode = dis.Bytecode(code)
        self._all = [*bytecode]
        self._index = {each.offset: n for n, each in enumerate(self._all)}
        self._handlers = bytecode.exception_entries  # type: ignore[attr-defined]
        # The instructions that yield or return, each with its value, and those that are a `raise`.
        self.yields: dict[int, Expression] = {}
        self.returns: dict[int, Expression] = {}
        self.raises: set[int] = set()
        self.bare_raises: set[int] = set()
        self.calls: dict[int, Call] = {}
        entries = {n for n, each in enumerate(self._all) if each.opname == "PUSH_EXC_INFO"}
        self.exits = {n for n in entries if self._all[n + 1].opname == "WITH_EXCEPT_START"}
        """The instructions at which an exception reaches the exit of a `with`."""
        self.catches = entries - self.exits
        """The instructions at which an exception enters an `except` or a `finally`."""
        self.managers: list[Expression] = []
        """The context manager of each `with`."""
        self.assignments: dict[str, list[Assignment]] = {}
        """The assignments to each variable, by its name. Those to ``x.wait``, for any ``x``, are under ``".wait"``."""
        self.borrowers: dict[str, list[Assignment]] = {}
        """The functions to which each variable is passed, and which may change it."""
        self.previous: dict[int, list[int]] = {}
        """The instructions that can precede each, unless an exception is raised."""
        # The instructions that read, and that assign, each variable.
        self._loads: dict[str, set[int]] = {}
        self._stores: dict[str, set[int]] = {}
        # The variables of comprehensions, which Python compiles into the function around them.
        self._hidden = {each.argval for each in self._all if each.opname == "LOAD_FAST_AND_CLEAR"}
        # The cache of `reachable`.
        self._reachable: dict[tuple[int, bool], frozenset[int]] = {}
        self._follow_stack()
        self._in_order = sorted(self.yields)

    # ------------------------------------------------------------------ control flow
    def suspended_at(self, offset: int) -> int:
        """Return the yield at which a frame with this ``f_lasti`` is suspended; 0 if it has not started."""
        passed = bisect_right(self._in_order, offset, key=lambda n: self._all[n].offset)
        return self._in_order[passed - 1] if passed else 0

    def following(self, n: int) -> list[int]:
        """Return the instructions that can follow one, unless it raises an exception."""
        each = self._all[n]
        if each.opname in ("RETURN_VALUE", "RAISE_VARARGS", "RERAISE"):
            return []
        if each.opname == "LOAD_COMMON_CONSTANT" and "AssertionError" in each.argrepr:
            return []  # A failed `assert` is a bug, which blocks the run and ends no branch.
        targets = [self._index[each.argval]] if each.opcode in dis.hasjump else []
        # A `yield from` is a loop that starts with SEND. It counts as one instruction, which jumps past that loop.
        return targets if each.opname in _JUMPS or each.opname == "SEND" else [*targets, n + 1]

    def reachable(self, start: int, *, with_handlers: bool) -> frozenset[int]:
        """Return the instructions that can come after ``start``; ``with_handlers``, also after an exception."""
        if (start, with_handlers) not in self._reachable:
            self._reachable[start, with_handlers] = self._walk(start, with_handlers, stops=())
        return self._reachable[start, with_handlers]

    def may_return_after_error(
        self, start: int, is_ignored: Callable[[Expression], bool], *, may_suppress: bool
    ) -> bool:
        """Return whether an `except` that can come after ``start`` leads to a return; with ``may_suppress``, a `with`.

        A clause does not count if the expression for its class ``is_ignored``.
        """
        # Where the body of each clause starts. Its test is followed by the jump to the next clause.
        ignored, bodies = set[int](), {*self.exits} if may_suppress else set[int]()
        for n, each in enumerate(self._all):
            if each.opname in _MATCHES:
                # A jump to the test means that the class is chosen by a condition.
                is_counted = each.is_jump_target or not is_ignored(self._dotted_name(n - 1))
                clauses = bodies if is_counted else ignored
                clauses.add(n + _MATCHES[each.opname])
            elif each.opname == "POP_TOP" and n - 1 in self.catches:
                bodies.add(n)  # A bare `except`.
        ahead = bodies & self._walk(start, with_handlers=True, stops=ignored)
        return any(self.returns.keys() & self.reachable(n, with_handlers=False) for n in ahead)

    def _dotted_name(self, n: int) -> Expression:
        """Return the expression that ends with an instruction, if it is a name such as ``shop.Declined``."""
        each = self._all[n]
        if each.opname == "LOAD_ATTR":
            return Attribute(self._dotted_name(n - 1), each.argval)
        if each.opname.startswith(("LOAD_DEREF", "LOAD_FAST")) and type(each.argval) is str:
            return Variable(each.argval)
        return Global(each.argval) if each.opname == "LOAD_GLOBAL" else ANYTHING

    def instructions_after(self, start: int) -> list[dis.Instruction]:
        """Return the `reachable` instructions themselves, with those of exception handlers."""
        return [self._all[n] for n in self.reachable(start, with_handlers=True)]

    def is_live(self, name: str, start: int) -> bool:
        """Return whether the code after ``start`` may read a variable before it assigns it."""
        ahead = self._walk(start, with_handlers=True, stops=self._stores.get(name, ()))
        return not ahead.isdisjoint(self._loads.get(name, ()))

    def _walk(self, start: int, with_handlers: bool, stops: Container[int]) -> frozenset[int]:
        """Return the instructions that can come after ``start``. A path ends with an instruction in ``stops``."""
        seen, todo = set[int](), [start]
        while todo:
            after = self.following(n := todo.pop())
            if with_handlers:
                after += (target for target, _ in self._handler_of(n))
            todo += (each for each in after if each not in seen and each not in stops)
            seen.update(after)
        return frozenset(seen)

    def _handler_of(self, n: int) -> list[tuple[int, int]]:
        """Return where an exception of an instruction goes, and the size of the stack there; nothing if it leaves."""
        offset = self._all[n].offset
        # The interpreter pushes the exception, and for some handlers the position at which it was raised.
        return [
            (self._index[each.target], each.depth + 1 + each.lasti)
            for each in self._handlers
            if each.start <= offset < each.end
        ]

    # ------------------------------------------------------------------ expressions
    def _follow_stack(self) -> None:
        """Simulate each instruction once, on a stack of expressions, and so fill the tables of `__init__`.

        The lowest index goes first, so that both arms of a conditional are done before the place where they meet.
        """
        # The stack before each instruction.
        stacks: dict[int, _Stack] = {0: []}
        todo = [0]

        def arrive(n: int, stack: _Stack) -> None:
            """Note that a path reaches ``n`` with this stack. If another path has too, a slot may have either value."""
            if n in stacks:
                pairs = zip(stacks[n], stack, strict=False)
                stacks[n] = [a if a is b else Either((a, b)) for a, b in pairs]
            else:
                stacks[n] = stack
                heappush(todo, n)

        while todo:
            before = stacks[n := heappop(todo)]
            stack = self._execute(n, [*before])
            for after in self.following(n):
                self.previous.setdefault(after, []).append(n)
                # Pad or cut the stack to the size that `dis` reports. An instruction that `_execute` gets wrong then
                # spoils only the top, and does not shift the values below.
                each = self._all[n]
                size = len(before) + dis.stack_effect(each.opcode, each.arg, jump=after != n + 1)
                arrive(after, _resized(stack, size))
            for handler, size in self._handler_of(n):
                if handler not in stacks:
                    arrive(handler, [ANYTHING] * size)

    def _execute(self, n: int, stack: _Stack) -> _Stack:
        """Return the stack after an instruction. The caller adds or removes slots at its top, to fit its true size."""
        each = self._all[n]
        if each.opname.startswith(("STORE_FAST", "STORE_DEREF", "LOAD_FAST", "LOAD_DEREF")):
            return self._use_variables(n, stack)
        self._note(n, stack)
        if each.opname.startswith(_WITHOUT_RESULT) or _changes_in_place(each, stack):
            return stack
        taken, result = _result_of(each, stack)
        if isinstance(result, Call):
            self.calls[n] = result
            self._note_additions(n, result)
        return [*stack[: len(stack) - taken], result]

    def _use_variables(self, n: int, stack: _Stack) -> _Stack:
        """Execute a load or a store. One instruction can have two, as ``STORE_FAST_LOAD_FAST`` has."""
        each = self._all[n]
        if each.opname == "LOAD_FAST_AND_CLEAR":
            # A comprehension saves the outer variable of the same name. The caller pads the stack with `_NULL` for it,
            # so the store that restores it later counts as no assignment.
            return stack
        verbs = [word for word in each.opname.split("_") if word in ("LOAD", "STORE")]
        names = each.argval if isinstance(each.argval, tuple) else (each.argval,)
        for verb, name in zip(verbs, names, strict=True):
            if verb == "LOAD":
                stack.append(Variable(name))
                # If this very instruction has just assigned the variable, it does not read the earlier value.
                if n not in self._stores.get(name, ()):
                    self._loads.setdefault(name, set()).add(n)
            elif (value := stack.pop()) is not _NULL:
                # After a comprehension, the outer variable of that name has its value again. So for `is_live`, this
                # store does not replace that value.
                if name not in self._hidden:
                    self._stores.setdefault(name, set()).add(n)
                self.assignments.setdefault(name, []).append(Assignment(n, value))
        return stack

    def _note(self, n: int, stack: _Stack) -> None:
        """Record what an instruction yields, returns, raises, or stores under a key."""
        match self._all[n].opname:
            case "SEND":
                self.yields[n] = _iterated(stack[:-1])  # The value to send is on top.
            case "YIELD_VALUE":
                self.yields[n] = stack[-1]
            case "RETURN_VALUE":
                self.returns[n] = stack[-1]
            case "RAISE_VARARGS":
                self.raises.add(n)
                if not self._all[n].arg:
                    self.bare_raises.add(n)
            case "LOAD_SPECIAL" if self._all[n].argrepr == "__exit__":
                self.managers.append(stack[-1])
            case "STORE_ATTR":
                name = f".{self._all[n].argval}"
                self.assignments.setdefault(name, []).append(Assignment(n, stack[-2]))
            case "STORE_SUBSCR":
                value, collection, key = stack[-3:]
                self._add_to(collection, n, Display([value], [key]))
            case _:
                pass

    def _note_additions(self, n: int, call: Call) -> None:
        """Record what may grow a collection: ``waits.append(x)`` in `assignments`, ``f(waits)`` in `borrowers`."""
        is_generator_expression = isinstance(call.callee, Constant)  # It only reads its argument.
        for each in (*call.args, *call.keywords.values()):
            if isinstance(each, Variable) and not is_generator_expression:
                self.borrowers.setdefault(each.name, []).append(Assignment(n, call.callee))
        if not isinstance(method := call.callee, Attribute):
            return
        if method.name in _ADDING_METHODS:
            self._add_to(method.of, n, Display([*call.args[-1:]]))
        elif method.name in _EXTENDING_METHODS:
            added = Display([*call.keywords.values(), *call.unpacked], [ANYTHING])
            self._add_to(method.of, n, Either((*call.args, added)) if call.args else added)

    def _add_to(self, collection: Expression, n: int, added: Expression) -> None:
        """Record that the instruction ``n`` adds the elements of ``added`` to a collection, as an assignment to it."""
        # In `names["claim"]["stop"] = x`, it is `names` that gains a collection with `x`.
        while isinstance(collection, Item):
            added = Display([added], [collection.index])
            collection = collection.of
        if isinstance(collection, Variable | Attribute):
            name = collection.name if isinstance(collection, Variable) else f".{collection.name}"
            self.assignments.setdefault(name, []).append(Assignment(n, added))


def _resized(stack: _Stack, size: int) -> _Stack:
    """Return a stack of exactly ``size`` slots: cut at the top, or padded with `_NULL`."""
    return [*stack, *[_NULL] * (size - len(stack))][: max(size, 0)]


def _iterated(stack: _Stack) -> Expression:
    """Return what a loop iterates over. Python 3.15 keeps an index on the stack above it, which is `_NULL` here."""
    return stack[-2] if stack[-1] is _NULL else stack[-1]


def _changes_in_place(instruction: dis.Instruction, stack: _Stack) -> bool:
    """Execute an instruction that moves values or fills a collection. Return False for any other."""
    name, depth = instruction.opname, instruction.arg or 0
    match name:
        case "SWAP":
            stack[-1], stack[-depth] = stack[-depth], stack[-1]
        case "UNPACK_SEQUENCE":
            stack[-1:] = [Each(stack[-1])] * depth
        case "UNPACK_EX":
            # As in `first, *rest = waits`: each target gets an element, or a list of them.
            stack[-1:] = [Computed((stack[-1],))] * (
                1 + dis.stack_effect(instruction.opcode, depth)
            )
        case "SET_FUNCTION_ATTRIBUTE":
            del stack[-2]  # The function takes the place of its defaults or its closure.
        case "CALL_INTRINSIC_1" if "LIST_TO_TUPLE" in instruction.argrepr:
            pass
        case "LIST_APPEND" | "SET_ADD":
            _fill(stack[-1 - depth], values=[stack[-1]])
        case "LIST_EXTEND" | "SET_UPDATE":
            _fill(stack[-1 - depth], values=[Each(stack[-1])])
        case "MAP_ADD":
            _fill(stack[-2 - depth], values=[stack[-1]], keys=[stack[-2]])
        case "DICT_UPDATE" | "DICT_MERGE":
            _fill(stack[-1 - depth], values=[Item(stack[-1], ANYTHING)], keys=[Each(stack[-1])])
        case _:
            return False
    return True


def _fill(
    collection: Expression, values: Iterable[Expression], keys: Iterable[Expression] = ()
) -> None:
    """Add elements to a collection that the code is building, as a comprehension does."""
    if isinstance(collection, Display):
        collection.values += values
        if collection.keys is not None:
            collection.keys += keys


def _result_of(instruction: dis.Instruction, stack: _Stack) -> tuple[int, Expression]:
    """Return how many values an instruction takes from the stack, and the one that it leaves there."""
    name, count = instruction.opname, instruction.arg or 0
    taken = max(0, 1 - dis.stack_effect(instruction.opcode, instruction.arg))
    operands = stack[len(stack) - taken :]
    match name:
        case "LOAD_CONST" | "LOAD_SMALL_INT":
            return 0, Constant(instruction.argval)
        case "LOAD_COMMON_CONSTANT" if instruction.argrepr in ("None", "False"):
            return 0, Constant(None if instruction.argrepr == "None" else False)
        case "LOAD_GLOBAL":
            return 0, Global(instruction.argval)
        case "LOAD_ATTR":
            return 1, Attribute(stack[-1], instruction.argval)
        case "LOAD_SUPER_ATTR":
            return 3, Attribute(
                ANYTHING, instruction.argval
            )  # It takes `super`, the class and `self`.
        case "COPY":
            return 0, stack[-count]
        case "FOR_ITER":
            return 0, Each(_iterated(stack))
        case "SEND":
            return 1, Result(_iterated(stack[:-1]))
        case "END_SEND":
            return taken, stack[-1]
        case "YIELD_VALUE":
            return 1, Result(stack[-1])
        case "CALL" | "CALL_KW" | "CALL_FUNCTION_EX":
            return taken, _call_of(name, operands)
        case "BINARY_OP":
            return taken, _operation(instruction.argrepr, *operands)
        case "BUILD_STRING":
            return taken, Joined(tuple(operands))
        case "BUILD_LIST" | "BUILD_TUPLE" | "BUILD_SET":
            return taken, Display(operands)
        case "BUILD_MAP":
            return taken, Display(values=operands[1::2], keys=operands[::2])
        case _:
            return taken, Computed(tuple(operands))


def _operation(operator: str, left: Expression, right: Expression) -> Expression:
    if operator == "[]":
        return Item(left, right)
    if operator in ("+", "+="):
        return Joined((left, right))
    if operator == "%":
        return Call(Attribute(left, "__mod__"), (right,))
    return Computed((left, right))


def _call_of(opname: str, operands: _Stack) -> Call:
    """Return the call with these operands: the callee, the slot for ``self``, and the arguments."""
    callee, first, *args = operands
    if opname == "CALL_FUNCTION_EX":
        return _unpacking_call(callee, *args)
    names: tuple[str, ...] = ()
    # The last operand is a tuple that names the trailing arguments, which are passed by keyword.
    if opname == "CALL_KW" and isinstance(last := args.pop(), Constant):
        names = last.value
    # The slot for `self` may hold the first argument: the function for a decorator, or the iterable for a generator
    # expression.
    args = args if first is _NULL else [first, *args]
    split = len(args) - len(names)
    return Call(callee, tuple(args[:split]), dict(zip(names, args[split:], strict=True)))


def _unpacking_call(callee: Expression, positional: Expression, named: Expression) -> Call:
    """Return a call with ``*`` or ``**``. Only the arguments before the first ``*`` have a known position."""
    values: list[Expression] = [Each(positional)]
    if isinstance(positional, Display):
        values = positional.values
    elif isinstance(positional, Constant) and type(positional.value) is tuple:
        values = [*map(Constant, positional.value)]
    known = next((n for n, each in enumerate(values) if isinstance(each, Each)), len(values))
    by_name = [] if named is _NULL else [Item(named, ANYTHING)]
    return Call(callee, tuple(values[:known]), unpacked=(*values[known:], *by_name))
