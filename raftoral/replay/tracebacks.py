"""Format the traceback that a failure stores: its causes and the application's frames, in Python's layout.

It contains no locals, source lines or library frames, and its size is bounded.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raftoral.errors import WorkflowFailed
from raftoral.replay.frames import Frame, entry_package, own_frames

FRAMES_MAX: Final = 20
ERRORS_MAX: Final = 10
"""How many exceptions of a chain or group are shown: the outermost ones and the first cause."""

MESSAGE_MAX: Final = 500
TRACEBACK_MAX: Final = 8_000

_SEARCHED_MAX: Final = 200
_CAUSE: Final = "The above exception was the direct cause of the following exception:"
_CONTEXT: Final = "During handling of the above exception, another exception occurred:"
_MEMBER: Final = "The above exception is a member of the exception group below."


class _Link(NamedTuple):
    error: BaseException
    relation: str
    """The sentence that links it to the exception that refers to it."""


def traceback_of(error: BaseException) -> str:
    """Return an exception's traceback; empty if it would add nothing to the name and message."""
    chain, package = _chain(error), entry_package(error)
    omitted = len(chain) - ERRORS_MAX
    if omitted > 0:
        chain = [*chain[: ERRORS_MAX - 1], chain[-1]]
    frames = [own_frames(link.error, package) for link in chain]
    if len(chain) == 1 and not frames[0] and not _recorded(error):
        return ""
    blocks = [
        "\n\n".join(filter(None, [_block(link.error, own, share), link.relation]))
        for link, own, share in zip(chain, frames, _shares([*map(len, frames)]), strict=True)
    ]
    if omitted > 0:
        blocks.insert(-1, f"[{omitted} more exceptions]")
    text = "\n\n".join(reversed(blocks))
    if len(text) > TRACEBACK_MAX:
        half = TRACEBACK_MAX // 2 - 4
        text = f"{text[:half]}\n[...]\n{text[-half:]}"
    return text.encode("utf-8", "replace").decode()


def causes_of(error: BaseException) -> list[BaseException]:
    """Return an exception with all that its traceback would show: its causes, contexts and group members."""
    return [link.error for link in _chain(error)]


def _chain(error: BaseException) -> list[_Link]:
    """Return an exception with its causes and group members, each before its own causes and members."""
    found: dict[int, _Link] = {}
    stack = [_Link(error, "")]
    while stack and len(found) < _SEARCHED_MAX:
        each = (link := stack.pop()).error
        if id(each) in found:
            continue
        found[id(each)] = link
        if each.__cause__ is not None:
            stack.append(_Link(each.__cause__, _CAUSE))
        elif each.__context__ is not None and not each.__suppress_context__:
            stack.append(_Link(each.__context__, _CONTEXT))
        if isinstance(each, BaseExceptionGroup):
            stack += [_Link(member, _MEMBER) for member in each.exceptions]
    return [*found.values()]


def _shares(wanted: list[int]) -> list[int]:
    """Divide `FRAMES_MAX` evenly among tracebacks of these lengths."""
    shares, left = [0] * len(wanted), FRAMES_MAX
    for done, at in enumerate(sorted(range(len(wanted)), key=wanted.__getitem__)):
        shares[at] = min(wanted[at], left // (len(wanted) - done))
        left -= shares[at]
    return shares


def _block(error: BaseException, frames: list[Frame], share: int) -> str:
    lines = [f'  File "{each.file}", line {each.line}, in {each.function}' for each in frames]
    if len(lines) > share:
        lines[1 : len(lines) - share + 1] = [f"  [{len(lines) - share} more frames]"]
    if lines:
        lines.insert(0, "Traceback (most recent call last):")
    if earlier := _recorded(error):
        if not lines:
            return earlier
        lines.insert(0, f"{earlier}\n\nThe above failure was raised again here:\n")
    return "\n".join([*lines, _last_line(error)])


def _recorded(error: BaseException) -> str:
    return error.traceback if isinstance(error, WorkflowFailed) else ""


def _last_line(error: BaseException) -> str:
    message = message_of(error)[:MESSAGE_MAX]
    if isinstance(error, WorkflowFailed):
        return message
    kind = type(error)
    name = kind.__name__
    if kind.__module__ != "builtins" and not kind.__module__.startswith("__"):
        name = f"{kind.__module__}.{name}"
    return f"{name}: {message}" if message else name


def message_of(error: BaseException) -> str:
    """Return ``str(error)``, or a placeholder if that raises."""
    try:
        return str(error)
    except Exception:
        return "(its message cannot be shown)"
