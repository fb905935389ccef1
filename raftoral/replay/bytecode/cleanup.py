"""Determine from its bytecode whether a suspended generator is running clean-up code.

A run is cancelled while it waits at the last line::

    try:
        yield from Compute("book", book, room)
    finally:
        yield from Compute("unlock", unlock, room)

Raising `Cancelled` there would interrupt ``unlock``, and could leave the room locked. So `raftoral.replay.scheduler`
defers a cancellation while the code cleans up. An `except` block that can recover is no clean-up, since it may wait
forever for a fallback. Python has no API that tells in which block a generator is suspended, but its exception table
shows it.

Clean-up is a `finally` block, or a part of an `except` block that can only end by raising. Replay depends on the
result, so it must be the same on every node. It therefore needs neither source files nor column positions, and
relies only on what all supported versions of Python compile alike:

- A *handler*, the code of an `except` or a `finally` that an exception enters, starts with ``PUSH_EXC_INFO``. The
  exception table maps its whole body to one *exit* block, which runs if the handler itself raises. So the exit
  identifies the handler.
- A `finally` block is compiled once as a handler, and again for each normal way out of its `try`. All copies have
  the same line numbers, and no other statement can share those lines.
"""

from __future__ import annotations

import dis
from functools import lru_cache
from inspect import isgenerator
from types import GeneratorType
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from types import CodeType, FrameType

_NO_FALL_THROUGH: Final = frozenset(
    {"RAISE_VARARGS", "RERAISE", "JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT"}
)


def is_in_cleanup(generator: object) -> bool:
    """Return whether a generator, or one that it delegates to, is suspended in clean-up code."""
    return any(
        frame.f_lineno in _analyze(frame.f_code).cleanup for frame in _delegation_frames(generator)
    )


def is_unwinding(generator: object) -> bool:
    """Like `is_in_cleanup`, but only if an exception led there. A `finally` after a normal exit does not count."""
    # This runs for every step, so it avoids `_delegation_frames` and skips code without handlers.
    while type(generator) is GeneratorType:
        code = generator.gi_code
        frame = generator.gi_frame if code.co_exceptiontable else None
        if frame is not None and frame.f_lasti in _analyze(code).unwinding:
            return True
        generator = generator.gi_yieldfrom
    return False


def is_in_handler(generator: object) -> bool:
    """Return whether a generator, or one that it delegates to, is suspended while it handles an exception."""
    return any(
        frame.f_lasti in _analyze(frame.f_code).handling
        for frame in _delegation_frames(generator)
        if frame.f_code.co_exceptiontable
    )


def is_in_try_except(generator: object) -> bool:
    """Return whether the clean-up code in which a generator is suspended lies in a `try` that has an `except`.

    Such an `except` may be meant to catch the cancellation that the clean-up has deferred.
    """
    for frame in _delegation_frames(generator):
        handlers = _analyze(frame.f_code)
        if frame.f_lineno in handlers.guarded:
            return True
        # The frames inside this one are helpers of the clean-up, so their `try` blocks do not enclose it.
        if frame.f_lineno in handlers.cleanup:
            break
    return False


def _delegation_frames(generator: Any) -> Iterator[FrameType]:
    """Yield the frames of a `yield from` chain, outermost first."""
    while isgenerator(generator) and generator.gi_frame is not None:
        yield generator.gi_frame
        generator = generator.gi_yieldfrom


@lru_cache(maxsize=1024)
def _analyze(code: CodeType) -> Handlers:
    return Handlers(code)


class Handlers:
    """An analysis of one function's exception handlers, which classifies the lines at which it yields.

    ``cleanup`` holds the lines in clean-up code, and ``guarded`` the lines in a `try` with an `except`. Methods
    identify an instruction or a block by its index ``n`` in the bytecode.
    """

    def __init__(self, code: CodeType) -> None:
        self._instructions = list(dis.get_instructions(code))
        self._index = {instruction.offset: n for n, instruction in enumerate(self._instructions)}
        self._exception_target: dict[int, int] = {
            self._index[offset]: self._index[entry.target]
            for entry in dis.Bytecode(code).exception_entries  # type: ignore[attr-defined]
            # An instruction takes two bytes. The offsets of inline caches are not in `_index`.
            for offset in range(entry.start, entry.end, 2)
            if offset in self._index
        }
        """Where an exception in each instruction leads. Instructions are identified by their index."""
        self._exits, self._except_exits = self._find_exits()
        # The index and the line of each `yield`, which are the places at which a generator can be suspended.
        yields = [
            (n, instruction.positions.lineno)
            for n, instruction in enumerate(self._instructions)
            if instruction.opname == "YIELD_VALUE" and instruction.positions is not None
        ]
        # `_cleanup_exit` recognizes only the copy of a `finally` that an exception enters. The copies for normal exits
        # have the same line numbers, so a set of lines covers them too.
        self.cleanup = {line for n, line in yields if self._cleanup_exit(n) is not None}
        self.unwinding = self._offsets(n for n, _ in yields if self._cleanup_exit(n) is not None)
        """The offsets at which a frame is suspended in clean-up code that is handling an exception."""
        self.handling = self._offsets(n for n, _ in yields if any(self._enclosing_exits(n)))
        """The same for any handler, whether or not it is clean-up."""
        # A line can have several copies, as in a `finally`. It is guarded only if all of them are.
        unguarded = {line for n, line in yields if not self._is_guarded(n)}
        self.guarded = {line for _, line in yields} - unguarded

    def _find_exits(self) -> tuple[set[int], set[int]]:
        """Return the exit blocks of all handlers, and those of the `except` blocks among them."""
        exits, except_exits = set[int](), set[int]()
        for n, instruction in enumerate(self._instructions):
            if instruction.opname == "PUSH_EXC_INFO":
                exits.add(self._exception_target[n])
                # A bare `except` discards the exception at once.
                if self._instructions[n + 1].opname == "POP_TOP":
                    except_exits.add(self._exception_target[n])
            # These compare the exception with the class of an `except` or an `except*`.
            elif instruction.opname in ("CHECK_EXC_MATCH", "CHECK_EG_MATCH"):
                except_exits.add(self._exception_target[n])
        return exits, except_exits

    def _offsets(self, yields: Iterable[int]) -> set[int]:
        """Return the values that ``f_lasti`` can have in a frame that is suspended at one of these instructions.

        Depending on the version of Python, it points at the `yield` or at the next instruction.
        """
        return {instruction.offset for n in yields for instruction in self._instructions[n : n + 2]}

    def _unwind_blocks(self, n: int) -> Iterator[int]:
        """Yield the blocks that an uncaught exception in an instruction passes through, innermost first."""
        while n in self._exception_target:
            n = self._exception_target[n]
            yield n

    def _is_guarded(self, n: int) -> bool:
        """Return whether a `try` with an `except` encloses an instruction, and any clean-up code that it is in."""
        # In clean-up code, search outwards from its exit, so that a `try` inside the clean-up does not count.
        return any(
            self._instructions[block].opname == "PUSH_EXC_INFO"
            and self._exception_target[block] in self._except_exits
            for block in self._unwind_blocks(self._cleanup_exit(n) or n)
        )

    def _cleanup_exit(self, n: int) -> int | None:
        """Return the exit of the outermost clean-up handler around an instruction; None if there is none."""
        outermost = None
        for depth, block in enumerate(self._enclosing_exits(n)):
            # A handler that is no `except` is a `finally`, or the exit of a `with`.
            if block not in self._except_exits or self._only_raises(n, block, depth):
                outermost = block
        return outermost

    def _enclosing_exits(self, n: int) -> Iterator[int]:
        """Yield the exit of each handler whose body contains an instruction, innermost first."""
        for block in self._unwind_blocks(n):
            # The table maps a handler's first instruction to its exit too. So the chain from the body of a `try` passes
            # that instruction and then the exit, although the body is not inside the handler. Skip such an exit.
            if block in self._exits and self._instructions[n].opname != "PUSH_EXC_INFO":
                yield block
            n = block

    def _only_raises(self, start: int, exit_block: int, depth: int) -> bool:
        """Return whether `raise` is the only way from the instruction ``start`` out of the handler with this exit.

        ``depth`` is the number of inner handlers that ``start`` is in.
        """
        raises = False
        for instruction, open_handlers in self._reachable(start, exit_block, depth):
            if open_handlers < 0:
                return False
            raises = raises or instruction.opname == "RAISE_VARARGS"
        return raises

    def _reachable(
        self, start: int, exit_block: int, depth: int
    ) -> Iterator[tuple[dis.Instruction, int]]:
        """Yield what can run in a handler from ``start`` on, each with the number of nested handlers that are open.

        ``PUSH_EXC_INFO`` opens a handler, and ``POP_EXCEPT`` closes one. A number below 0 therefore means that the
        handler itself was left without an exception. The search stops at ``exit_block``.
        """
        todo, seen = [(start, depth)], {exit_block}
        while todo:
            n, depth = todo.pop()
            if n in seen:
                continue
            seen.add(n)
            instruction = self._instructions[n]
            if instruction.opname == "PUSH_EXC_INFO":
                depth += 1
            elif instruction.opname == "POP_EXCEPT":
                depth -= 1
            yield instruction, depth
            if n in self._exception_target:
                todo.append((self._exception_target[n], depth))
            if instruction.opcode in dis.hasjrel:
                todo.append((self._index[instruction.argval], depth))
            if instruction.opname not in _NO_FALL_THROUGH:
                todo.append((n + 1, depth))
