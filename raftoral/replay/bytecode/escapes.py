"""Determine from its bytecode whether an exception will leave a suspended generator once its `finally` has ended.

Workflow code raises a `KeyError` inside a ``try``, and its `finally` yields the step ``unlock``. If nothing will catch
the error, it is a bug: the run must stop before ``unlock``, so that corrected code can still replay the history
(`raftoral.replay.bugs`). But if a caller has ``except KeyError``, all is well, and the step must run. Running the code
to find out would need the step's result, so this module follows the exception through the bytecode of the ``yield
from`` chain.

The answer is True only if no `except` on the way matches, and no `with` or `finally` can end the exception. A `finally`
can end it by returning, by raising another, or by yielding `ContinueAsNew`, which restarts the run. Anything that is
not understood gives False. Unlike with `raftoral.replay.bytecode.cleanup`, no replay depends on the answer, so nodes
and releases may disagree.
"""

from __future__ import annotations

import dis
import gc
import sys
from functools import lru_cache
from inspect import isroutine, unwrap
from types import FunctionType, GeneratorType, ModuleType
from typing import TYPE_CHECKING, Any, Final

from raftoral.introspection import read_global, read_member, stored_attribute
from raftoral.replay.bytecode.cleanup import Handlers
from raftoral.replay.effects import ContinueAsNew, Saga, scope

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator
    from types import CodeType, FrameType

NEWEST_PYTHON: Final = (3, 15)
"""The newest Python whose frames this module is known to read correctly."""

_SAGA: Final = Saga.__iter__.__code__
"""The code of a *saga*, a block that undoes its steps if it fails. It stops the run at any bug that reaches it."""


def bug_in_flight(
    generator: Any, is_bug: Callable[[BaseException], bool]
) -> tuple[BaseException | None, bool]:
    """Return the undeclared exception that a generator is cleaning up after, and whether nothing can handle it.

    Returns ``(None, False)`` if there is none, or if this Python is too new to tell.
    """
    if sys.version_info[:2] > NEWEST_PYTHON:
        return None, False
    # The generator and those that it delegates to with `yield from`, outermost first.
    chain: list[Any] = []
    while type(generator) is GeneratorType:
        chain.append(generator)
        generator = generator.gi_yieldfrom
    # The innermost bug that some handler may catch. It is the result unless another bug escapes.
    found = None
    for at in reversed(range(len(chain))):
        error = _handled_by(chain[at])
        if error is None or not is_bug(error):
            continue
        if _escapes(error, chain[:at], chain[at], chain[at + 1 :]):
            return error, True
        found = found or error
    return found, False


def _handled_by(generator: Any) -> Exception | None:
    """Return the exception that a generator is handling in its own clean-up code."""
    frame = generator.gi_frame
    # `unwinding` has the offsets at which a frame is in clean-up code that an exception has led to.
    if frame.f_code is _SAGA or frame.f_lasti not in _analyze(frame.f_code).unwinding:
        return None
    # Python has no attribute for the exception that a suspended generator is handling. But that is the last object
    # which the garbage collector sees in it. Its traceback confirms that it has come through this frame.
    for error in gc.get_referents(generator)[-1:]:
        traceback = error.__traceback__ if isinstance(error, Exception) else None
        if traceback is not None and traceback.tb_frame is frame:
            return error  # type: ignore[no-any-return]
    return None


def _escapes(error: Exception, callers: list[Any], handling: Any, helpers: list[Any]) -> bool:
    """Return whether ``error`` must reach the saga or the branch around the generator that is ``handling`` it.

    ``callers`` are the generators outside that one, outermost first. ``helpers`` are those that its clean-up is
    running.
    """
    if isinstance(error, StopIteration):
        return False  # It becomes a `RuntimeError` on its way.
    # A `finally` may end the exception through a helper that yields `ContinueAsNew`.
    if any(_may_restart(each.gi_code.co_names, each.gi_frame) for each in helpers):
        return False
    for each in (handling, *reversed(callers)):
        if each.gi_code is _SAGA:
            break  # The saga stops the run, so the handlers around it never see the bug.
        if not _analyze(each.gi_code).passes(each, type(error), is_handling=each is handling):
            return False
    return True


def _may_restart(used: Collection[str], frame: FrameType) -> bool:
    """Return whether code that uses the names ``used`` in a frame can reach `ContinueAsNew`.

    It follows the functions and methods that those names may refer to. It does not know which attribute belongs to
    which object, so it tries each name on each value.
    """
    variables = [*frame.f_locals.values()]
    # Each item of `todo` is one piece of code: the names that it uses, its globals, and further values that it may use.
    todo, seen = [(used, frame.f_globals, variables)], set[FunctionType]()
    for names, namespace, known in todo:  # The list grows during iteration.
        # `read_global` and `read_member` look a name up without running a property, and give None if it is missing.
        values = [*known, *(read_global(namespace, name) for name in names)]
        holders = [each for each in (*variables, *values) if each is not None]
        values += [read_member(each, name) for each in holders for name in names]
        if "ContinueAsNew" in names or any(each is ContinueAsNew for each in values):
            return True
        for value in values:
            is_method = issubclass(type(value), staticmethod | classmethod)
            function = stored_attribute(value, "__func__") if is_method else value
            if type(function) is FunctionType and function not in seen and not _is_ours(function):
                seen.add(function)
                # A decorator's wrapper does not name the function that it wraps, so add that one as a value.
                todo.append((function.__code__.co_names, function.__globals__, [unwrap(function)]))
    return False


def _is_ours(function: FunctionType) -> bool:
    """Return whether a function is Raftoral's or the standard library's. Those are not searched."""
    package = str(function.__module__).partition(".")[0]
    return package == "raftoral" or package in sys.stdlib_module_names


@lru_cache(maxsize=256)
def _analyze(code: CodeType) -> _Routes:
    return _Routes(code)


class _Routes(Handlers):
    """The way that an exception takes through the handlers of one function.

    ``n`` and ``block`` are indexes of instructions. A *handler* is the code of an `except`, a `finally` or a `with`
    that an exception enters, and starts with ``PUSH_EXC_INFO``. Its *exit* is the block that runs if the handler itself
    raises. The base class provides:

        _instructions, _index   the instructions, and the index of each by its offset
        _exception_target       the block to which an exception in each instruction jumps
        _unwind_blocks(n)       that block for ``n``, then the block for that one, and so on outwards
        _enclosing_exits(n)     the exits of the handlers that ``n`` is in, innermost first
        _except_exits           the exits of those handlers that are `except` blocks
        _reachable(...)         what can run in a handler, each with a depth that is negative once the handler is left
    """

    def passes(self, generator: Any, kind: type, *, is_handling: bool) -> bool:
        """Return whether an exception of the class ``kind`` must leave a generator.

        With ``is_handling``, the generator is in a handler for it now. Otherwise it will get it from its `yield from`.
        """
        frame = generator.gi_frame
        start = n = self._index[frame.f_lasti]
        if is_handling:
            n = next(self._enclosing_exits(start))
            # Only a `finally` that passes the exception on is understood. The search continues from its exit.
            if n in self._except_exits or not self._reraises(start, n, frame):
                return False
        # The number of `with` blocks on the way.
        managers = 0
        for block in self._handlers_around(n):
            exit_block = self._exception_target[block]
            if self._is_with(block):
                managers += 1
            elif exit_block in self._except_exits:
                if self._may_match(block + 1, kind, frame):
                    return False
            elif not self._reraises(block + 1, exit_block, frame):
                return False
        return not managers or self._are_scopes(generator, start, managers)

    def _handlers_around(self, n: int) -> Iterator[int]:
        """Yield the start of each handler that an exception passes. The compiler's own blocks only re-raise."""
        for block in self._unwind_blocks(n):
            if self._instructions[block].opname == "PUSH_EXC_INFO":
                yield block

    def _is_with(self, block: int) -> bool:
        return self._instructions[block + 1].opname == "WITH_EXCEPT_START"

    def _are_scopes(self, generator: Any, n: int, count: int) -> bool:
        """Return whether the ``count`` outermost context managers are Raftoral's `scope`, which only names steps.

        Any other context manager may suppress an exception.
        """
        # Each open `with` keeps its `__exit__` on the frame's stack.
        methods = (each for each in gc.get_referents(generator) if isroutine(each))
        exits = [getattr(each, "__func__", each) for each in methods if each.__name__ == "__exit__"]
        # If the numbers differ, we have missed an `__exit__` or found a stray one, and cannot tell which is which.
        is_complete = len(exits) == sum(map(self._is_with, self._handlers_around(n)))
        # The outermost `with` is lowest on the stack, and so comes first.
        return is_complete and all(each is scope.__exit__ for each in exits[:count])

    def _may_match(self, n: int, kind: type, frame: FrameType) -> bool:
        """Return whether one of the `except` clauses that start at an instruction matches ``kind``, or may do so.

        It evaluates the expression of each clause on a stack of its own, where None stands for an unknown value.
        """
        # `except errors.Declined:` compiles to LOAD_GLOBAL, LOAD_ATTR, CHECK_EXC_MATCH and POP_JUMP_IF_FALSE, which
        # leads to the next clause. RERAISE follows the last clause, and is reached only if none has matched.
        stack: list[Any] = []
        while True:
            instruction, n = self._instructions[n], n + 1
            argument = instruction.argval
            match instruction.opname:
                case "LOAD_GLOBAL":
                    stack.append(
                        read_global(frame.f_globals, argument, frame.f_builtins.get(argument))
                    )
                case opname if opname.startswith(("LOAD_FAST", "LOAD_DEREF")):
                    stack += [self._constant(name, frame) for name in _variables(instruction)]
                case "LOAD_ATTR":
                    stack.append(_attribute(stack.pop(), argument))
                case "BUILD_TUPLE" if argument:
                    stack[-argument:] = [tuple(stack[-argument:])]
                case "CHECK_EXC_MATCH":
                    classes = top if type(top := stack.pop()) is tuple else (top,)
                    if any(not isinstance(each, type) or each in kind.__mro__ for each in classes):
                        return True
                case "POP_JUMP_IF_FALSE" if not stack:
                    n = self._index[argument]  # To the next clause.
                case "RERAISE":
                    return False
                case "NOP" | "EXTENDED_ARG":
                    pass
                case _:  # Also a bare `except`, and `except*`.
                    return True

    def _constant(self, name: str, frame: FrameType) -> object:
        """Return the value of a variable, or None (unknown) if a handler assigns it, and so may still change it."""
        for n, instruction in enumerate(self._instructions):
            is_assigned = "STORE_" in instruction.opname and name in _variables(instruction)
            if is_assigned and any(self._enclosing_exits(n)):
                return None
        return frame.f_locals.get(name)

    def _reraises(self, start: int, exit_block: int, frame: FrameType) -> bool:
        """Return whether the rest of a `finally` block can only end by passing its exception on."""
        names = []
        for instruction, depth in self._reachable(start, exit_block, 0):
            # The block returns or jumps out, or raises a new exception. A bare `raise` has the argument 0.
            if depth < 0 or (instruction.opname == "RAISE_VARARGS" and instruction.argval):
                return False
            # Collect the globals and attributes that the block uses, since one of them may lead to `ContinueAsNew`.
            if instruction.opcode in dis.hasname:
                names.append(instruction.argval)
        return not _may_restart(names, frame)


def _variables(instruction: dis.Instruction) -> tuple[str, ...]:
    """Return the variables of an instruction. It may have two."""
    return instruction.argval if type(instruction.argval) is tuple else (instruction.argval,)


def _attribute(holder: object, name: str) -> object:
    """Return an attribute of a module or a class; None if it has none, or if ``holder`` is neither."""
    try:
        return getattr(holder, name) if isinstance(holder, ModuleType | type) else None
    except Exception:  # A module's `__getattr__` may raise anything.
        return None
