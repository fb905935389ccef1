"""Format the traceback that a failure stores: its causes and the application's frames, in Python's layout.

It contains no locals, source lines or library frames, and its size is bounded.

An exception's *chain* is the exception itself, followed by its cause or context and, for a group, its members, and so
on recursively. A `WorkflowFailed` is how workflow code gets the failure of a step. It brings the traceback that was
stored for that step, which is shown before the frames through which the workflow has raised it again.

`causes_of`, `members_of` and `message_of` give other modules the same parts of an exception.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raftoral.errors import WorkflowFailed
from raftoral.replay.errors.frames import Frame, entry_package, own_frames

FRAMES_MAX: Final = 20
"""How many frames are shown, for all exceptions of a chain together."""
ERRORS_MAX: Final = 10
"""How many exceptions of a chain or group are shown."""

MESSAGE_MAX: Final = 500
TRACEBACK_MAX: Final = 8_000
"""The limits, in characters, of one exception's message and of the whole text."""

_SEARCHED_MAX: Final = 200
"""How many related exceptions are collected at most."""
_CAUSE: Final = "The above exception was the direct cause of the following exception:"
_CONTEXT: Final = "During handling of the above exception, another exception occurred:"
_MEMBER: Final = "The above exception is a member of the exception group below."


class _Link(NamedTuple):
    """One exception in a chain of causes, contexts and group members."""

    error: BaseException
    relation: str
    """The line printed after this exception: whether it is a cause, a context or a group member."""


def traceback_of(error: BaseException) -> str:
    """Return an exception's traceback; empty if it would add nothing to the name and message."""
    # `package` is that of the function which Raftoral has called. Its frames count as the application's, even if it is
    # installed like a library.
    chain, package = _walk_chain(error), entry_package(error)
    omitted = len(chain) - ERRORS_MAX
    if omitted > 0:
        # Keep the outermost exceptions and the last of the chain, which is usually the root cause.
        chain = [*chain[: ERRORS_MAX - 1], chain[-1]]
    frames = [own_frames(link.error, package) for link in chain]
    # There is no cause, no frame of the application, and no traceback from an earlier failure.
    if len(chain) == 1 and not frames[0] and not _stored_traceback(error):
        return ""
    shares = _allocate_frames([len(each) for each in frames])
    blocks = []
    for link, own, share in zip(chain, frames, shares, strict=True):
        parts = _format_exception(link.error, own, share), link.relation
        blocks.append("\n\n".join(part for part in parts if part))
    if omitted > 0:
        # The gap is just before the last exception of the chain.
        blocks.insert(-1, f"[{omitted} more exceptions]")
    # As in Python, the root cause comes first.
    text = "\n\n".join(reversed(blocks))
    if len(text) > TRACEBACK_MAX:
        # Cut out the middle. Each half gives up 4 characters, for the `[...]` and its line breaks.
        half = TRACEBACK_MAX // 2 - 4
        text = f"{text[:half]}\n[...]\n{text[-half:]}"
    # Replace lone surrogates, which cannot be stored.
    return text.encode("utf-8", "replace").decode()


def causes_of(error: BaseException, *, contexts: bool = True) -> list[BaseException]:
    """Return an exception together with its causes, ``contexts`` and group members, recursively."""
    return [link.error for link in _walk_chain(error, contexts=contexts)]


def members_of(group: BaseExceptionGroup[BaseException]) -> str:
    """Return the names and messages of the exceptions in a group and its nested groups, without repetitions."""
    lines: dict[str, None] = {}
    stack: list[BaseException] = [group]
    while stack:
        if isinstance(error := stack.pop(), BaseExceptionGroup):
            stack += reversed(error.exceptions)
        else:
            lines[_last_line(error)] = None
    more = [f"and {len(lines) - ERRORS_MAX} more"] if len(lines) > ERRORS_MAX else []
    return "; ".join([*lines][:ERRORS_MAX] + more)


def _walk_chain(error: BaseException, *, contexts: bool = True) -> list[_Link]:
    """Return an exception with its causes and group members, each before its own causes and members."""
    links: dict[int, _Link] = {}
    stack = [_Link(error, "")]
    while stack and len(links) < _SEARCHED_MAX:
        link = stack.pop()
        current = link.error
        if id(current) in links:
            continue
        links[id(current)] = link
        if current.__cause__ is not None:
            stack.append(_Link(current.__cause__, _CAUSE))
        elif contexts and current.__context__ is not None and not current.__suppress_context__:
            stack.append(_Link(current.__context__, _CONTEXT))
        if isinstance(current, BaseExceptionGroup):
            stack += [_Link(member, _MEMBER) for member in current.exceptions]
    return [*links.values()]


def _allocate_frames(lengths: list[int]) -> list[int]:
    """Divide `FRAMES_MAX` evenly among tracebacks of these lengths."""
    # Shortest first, so that the frames that a short traceback does not need go to the longer ones.
    shares, left = [0] * len(lengths), FRAMES_MAX
    shortest_first = sorted(range(len(lengths)), key=lengths.__getitem__)
    for done, index in enumerate(shortest_first):
        even_share = left // (len(lengths) - done)
        shares[index] = min(lengths[index], even_share)
        left -= shares[index]
    return shares


def _format_exception(error: BaseException, frames: list[Frame], frames_max: int) -> str:
    """Format one exception with at most ``frames_max`` frames, after any traceback that it already stores."""
    lines = [f'  File "{frame.file}", line {frame.line}, in {frame.function}' for frame in frames]
    if len(lines) > frames_max:
        # Keep the outermost frame and the innermost ones.
        omitted = len(lines) - frames_max
        lines[1 : 1 + omitted] = [f"  [{omitted} more frames]"]
    if lines:
        lines.insert(0, "Traceback (most recent call last):")
    # A step's failure: first show where the step has failed, and then where the workflow code has passed the error on.
    if earlier := _stored_traceback(error):
        if not lines:
            return earlier
        lines.insert(0, f"{earlier}\n\nThe above failure was raised again here:\n")
    return "\n".join([*lines, _last_line(error)])


def _stored_traceback(error: BaseException) -> str:
    """Return the traceback that a step's failure has brought from its history; empty for any other error."""
    return error.traceback if isinstance(error, WorkflowFailed) else ""


def _last_line(error: BaseException) -> str:
    """Return the ``Name: message`` line that ends a traceback."""
    message = message_of(error)[:MESSAGE_MAX]
    # The text of a `WorkflowFailed` already starts with the name of the failure.
    if isinstance(error, WorkflowFailed):
        return message
    kind = type(error)
    name = kind.__name__
    # As in Python's own tracebacks, built-in classes and those of the script (`__main__`) are shown without a module.
    if kind.__module__ != "builtins" and not kind.__module__.startswith("__"):
        name = f"{kind.__module__}.{name}"
    return f"{name}: {message}" if message else name


def message_of(error: BaseException) -> str:
    """Return ``str(error)``, or a placeholder if that raises."""
    try:
        return str(error)
    except Exception:
        return "(its message cannot be shown)"
