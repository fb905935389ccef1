"""`.rhx`: one exported history in a file, to be opened by the debugger elsewhere.

One record: the word ``rhx``, the format's number, then the fields of a `HistoryView` in their
order. A later release may add fields at the end, each with a default; a file without them is still
read. The runs below it follow in one more field, if it has any. The digest is checked on reading, which detects a damaged file. Tokens of
callbacks stand in it without their secrets (`history.without_secrets`), in each place alike; so the code
repeats the history, unless it cuts or hashes a token itself.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field, fields, replace
from typing import TYPE_CHECKING, Any, Final, cast

from raftoral.codec import pack_record, unpack_record
from raftoral.convert import from_plain
from raftoral.errors import CorruptionError, InvalidInput
from raftoral.replay.history import ChildRequested, check, decode, is_child
from raftoral.runtime.base.sealing import with_events
from raftoral.runtime.views import HistoryView

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftoral.registry.definition import Definition

FORMAT: Final = 1
NAMES: Final = tuple(each.name for each in fields(HistoryView) if each.name != "stored")
FIELDS_MIN: Final = 11
"""How many fields format 1 began with; files of commit a8fbda7 lack ``times``."""


@dataclass(frozen=True, slots=True)
class Export(HistoryView):
    """A history with those of its children, their children and so on."""

    below: list[HistoryView] = field(default_factory=list)


def requests(view: HistoryView) -> Iterator[ChildRequested]:
    """Yield the events by which a run asked for its children."""
    return (cast("ChildRequested", decode(data)) for data in view.events if is_child(data))


def with_children(view: HistoryView, fetch: Callable[[str], HistoryView | None]) -> HistoryView:
    """Return a history with those below it that ``fetch`` finds by their ids."""
    found = [view]
    for one in found:
        found.extend(filter(None, [fetch(each.id) for each in requests(one)]))
    return _export(view, found[1:])


def _export(view: HistoryView, below: list[HistoryView]) -> HistoryView:
    own = {each.name: getattr(view, each.name) for each in fields(HistoryView)}
    return Export(**own, below=below) if below else view


def exported(
    run_id: str, code: Definition, events: Sequence[bytes], times: Sequence[int]
) -> HistoryView:
    """Return a history that was made without a cluster, with its code."""
    head = run_id, code.name, code.version, code.meaning_hash, 1
    digest = hashlib.sha256(b"".join(events)).hexdigest()
    return HistoryView(*head, [*events], [*times], digest, code.kind, code.source, code.ir)


def write_rhx(view: HistoryView) -> bytes:
    """Return the bytes of an export. That of an encrypted run is encrypted."""
    below, has_code = [], set()
    for one in view.below if isinstance(view, Export) else ():
        # Code is written once for each version.
        again = (one.name, one.version) in has_code
        below.append(_fields(replace(one, source="", ir=b"") if again else one))
        has_code.add((one.name, one.version))
    return pack_record(["rhx", FORMAT, *_fields(view), *[below] * bool(below)])


def _fields(view: HistoryView) -> list[Any]:
    if view.stored:
        view = with_events(view, view.stored, [])
    return [getattr(view, name) for name in NAMES]


def read_rhx(data: bytes) -> HistoryView:
    """Return the history of an export; `CorruptionError` for anything else."""
    try:
        record = unpack_record(data) if b"rhx" in data[:8] else []
    except CorruptionError:
        raise CorruptionError("the export is cut off or damaged; export the run again") from None
    match record:
        case ["rhx", int(number), *_] if number != FORMAT:
            raise CorruptionError(f"the export has format {number}; this version reads {FORMAT}")
        case ["rhx", _, *values] if len(values) == FIELDS_MIN - 1:
            values.insert(NAMES.index("times"), [])
            return _upgraded(_checked(values))
        case ["rhx", _, *values] if FIELDS_MIN <= len(values) <= len(NAMES):
            return _checked(values)
        case ["rhx", _, *values, list(below)] if len(values) == len(NAMES):
            return _export(_checked(values), [*_below(below)])
        case _:
            raise CorruptionError("this is not an exported history (.rhx)")


def _below(records: list[Any]) -> Iterator[HistoryView]:
    first: dict[tuple[str, int], HistoryView] = {}
    for values in records:
        if not isinstance(values, list):
            raise CorruptionError("the export is damaged: a child has no history")
        view = _checked(values)
        code = first.setdefault((view.name, view.version), view)
        yield replace(view, source=code.source, ir=code.ir)


def _upgraded(view: HistoryView) -> HistoryView:
    """Return an export of commit a8fbda7 as a migrated node would write it."""
    from raftoral.replay import legacy  # Late: few files need it.

    events = [*map(legacy.upgraded, view.events)]
    for data in events:
        check(decode(data))
    digest = hashlib.sha256(b"".join(events)).hexdigest()
    return replace(view, events=events, times=legacy.estimated_times(events), sha256=digest)


def _checked(values: list[object]) -> HistoryView:
    try:
        view = cast("HistoryView", from_plain(dict(zip(NAMES, values, strict=False)), HistoryView))
    except InvalidInput as error:
        raise CorruptionError(f"the export is damaged: {error}") from None
    if hashlib.sha256(b"".join(view.events)).hexdigest() != view.sha256:
        raise CorruptionError("the export is damaged: its events do not match its digest")
    return view
