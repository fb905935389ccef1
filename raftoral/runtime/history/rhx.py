"""Reads and writes `.rhx` files: exported histories that the debugger can open elsewhere.

A file is one record: the string ``rhx``, the format number, then the fields of a `HistoryView` in order. A later
release may append fields with defaults, and still reads files without them. If the run has descendants, their
histories follow in one more field. A run that was retried or has continued as new has earlier histories, its
*generations*. Raftoral's test engine saves those in the same field, under the run's own id.

Reading verifies the digest, which detects a damaged file.

The token of a callback lets its holder complete a step, so tokens are stored without their secrets
(`raftoral.replay.history.without_secrets`, which this module does not call). Every occurrence is changed in the same
way, so the history still replays unless the workflow slices or hashes a token.
"""

from __future__ import annotations

import hashlib
import os
import stat
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final, cast

from raftoral.codec import pack_record, unpack_record
from raftoral.convert import from_plain
from raftoral.errors import CorruptionError, InvalidInput
from raftoral.interface.views import HistoryView
from raftoral.replay.history import ChildRequested, check, decode, is_child
from raftoral.runtime.base.sealing import with_events

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftoral.registry.definition import Definition

FORMAT: Final = 1
NAMES: Final = tuple(each.name for each in fields(HistoryView) if each.name != "stored")
"""The fields of a `HistoryView` that a file holds, in order.

They include the encoded ``events``, their ``times`` and their ``sha256``, and the workflow's code: its ``source``, and
for the `.rwf` language its compiled form, ``ir``. A view of an encrypted run has the decrypted events in ``events``,
and the encrypted ones in ``stored``. A file holds only the latter, as its ``events``.
"""
FIELDS_MIN: Final = 11
"""The minimum number of fields in format 1. Legacy files have one fewer, because they lack ``times``."""


@dataclass(frozen=True, slots=True)
class Export(HistoryView):
    """A history, with those of the run's descendants or its own earlier ones (*generations*) in ``below``."""

    below: list[HistoryView] = field(default_factory=list)


def child_requests(view: HistoryView) -> Iterator[ChildRequested]:
    """Yield the events in which a run requested its children."""
    return (cast("ChildRequested", decode(data)) for data in view.events if is_child(data))


def with_children(view: HistoryView, fetch: Callable[[str], HistoryView | None]) -> HistoryView:
    """Return a history with the histories of its descendants, as far as ``fetch`` finds them by id."""
    histories = [view]
    # The list grows during the loop, so this reaches all descendants.
    for history in histories:
        histories.extend(filter(None, [fetch(each.id) for each in child_requests(history)]))
    return with_below(view, histories[1:])


def with_below(view: HistoryView, below: list[HistoryView]) -> HistoryView:
    """Return a history together with others; see `Export`."""
    values = {each.name: getattr(view, each.name) for each in fields(HistoryView)}
    # Without other histories, the view stays a plain `HistoryView`.
    return Export(**values, below=below) if below else view


def build_history_view(
    run_id: str, code: Definition, events: Sequence[bytes], times: Sequence[int]
) -> HistoryView:
    """Build a history view, including its code, from events that were recorded without a cluster."""
    return HistoryView(
        run_id,
        code.name,
        code.version,
        code.meaning_hash,
        node=1,
        events=[*events],
        times=[*times],
        sha256=hashlib.sha256(b"".join(events)).hexdigest(),
        kind=code.kind,
        source=code.source,
        ir=code.ir,
    )


def write_rhx(view: HistoryView) -> bytes:
    """Encode a history as an `.rhx` file. The export of an encrypted run is encrypted."""
    below, has_code = [], set()
    for history in view.below if isinstance(view, Export) else ():
        # Write each version's code only once.
        is_repeat = (history.name, history.version) in has_code
        below.append(_fields(replace(history, source="", ir=b"") if is_repeat else history))
        has_code.add((history.name, history.version))
    record = ["rhx", FORMAT, *_fields(view)]
    return pack_record([*record, below] if below else record)


def _fields(view: HistoryView) -> list[Any]:
    """Return the field values to write, with the events in their encrypted form if there is one."""
    if view.stored:
        # Put the encrypted events in place of the plain ones, with their digest.
        view = with_events(view, view.stored, stored=[])
    return [getattr(view, name) for name in NAMES]


def open_private(path: str | os.PathLike[str], mode: str = "wb") -> IO[bytes]:
    """Open a file for an export, which only its owner may read. A device or a pipe keeps its permissions."""

    def opener(name: str, flags: int) -> int:
        descriptor = os.open(name, flags, 0o600)
        try:
            status = os.fstat(descriptor)
            # A file that existed before keeps its mode, which may let other users read it.
            if stat.S_ISREG(status.st_mode) and status.st_mode & 0o077:
                Path(name).chmod(0o600)
        except OSError:
            os.close(descriptor)
            raise
        return descriptor

    return open(path, mode, opener=opener)


def read_rhx(data: bytes) -> HistoryView:
    """Decode an `.rhx` file. Raises `CorruptionError` if the data is not a valid export."""
    try:
        # Look for the marker first, so that another kind of file is not reported as a damaged export.
        record = unpack_record(data) if b"rhx" in data[:8] else []
    except CorruptionError:
        raise CorruptionError("the export is truncated or damaged; export the run again") from None
    match record:
        case ["rhx", int(number), *_] if number != FORMAT:
            raise CorruptionError(f"the export has format {number}; this release reads {FORMAT}")
        # A legacy file, without `times`.
        case ["rhx", _, *values] if len(values) == FIELDS_MIN - 1:
            values.insert(NAMES.index("times"), [])
            return _upgrade_legacy(_decode_view(values))
        # One history.
        case ["rhx", _, *values] if FIELDS_MIN <= len(values) <= len(NAMES):
            return _decode_view(values)
        # One history, and those below it.
        case ["rhx", _, *values, list(below)] if len(values) == len(NAMES):
            return with_below(_decode_view(values), [*_read_descendants(below)])
        case _:
            raise CorruptionError("this is not an exported history (.rhx)")


def _read_descendants(records: list[Any]) -> Iterator[HistoryView]:
    """Decode the descendants' histories, restoring the code that is written only once per version."""
    first: dict[tuple[str, int], HistoryView] = {}
    for values in records:
        if not isinstance(values, list):
            raise CorruptionError("the export is damaged: a child has no history")
        view = _decode_view(values)
        # ``code`` is the first history of this version, the one in which `write_rhx` has kept the source.
        code = first.setdefault((view.name, view.version), view)
        yield replace(view, source=code.source, ir=code.ir)


def _upgrade_legacy(view: HistoryView) -> HistoryView:
    """Convert a legacy export to the current event encoding, and estimate the times that it lacks."""
    from raftoral.replay import legacy  # Lazy import: few files need it.

    events = [*map(legacy.upgrade_event, view.events)]
    # Raise if an event is malformed.
    for data in events:
        check(decode(data))
    digest = hashlib.sha256(b"".join(events)).hexdigest()
    return replace(view, events=events, times=legacy.estimated_times(events), sha256=digest)


def _decode_view(values: list[object]) -> HistoryView:
    """Build a view from a file's field values, and verify the digest of its events."""
    try:
        # `from_plain` checks the type of each field. Fields that the file lacks get their defaults.
        view = cast("HistoryView", from_plain(dict(zip(NAMES, values, strict=False)), HistoryView))
    except InvalidInput as error:
        raise CorruptionError(f"the export is damaged: {error}") from None
    if hashlib.sha256(b"".join(view.events)).hexdigest() != view.sha256:
        raise CorruptionError("the export is damaged: its events do not match its digest")
    return view
