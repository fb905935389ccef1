"""Names the fields in which a refused start differs from the run that has its id."""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import unpack_trusted
from raftoral.errors import RaftoralError
from raftoral.ids import RunId
from raftoral.replay.history import RunStarted, decode
from raftoral.replay.text import visible
from raftoral.tagged import normalize

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.errors import RunConflict
    from raftoral.runtime.control.starts import Starts
    from raftoral.runtime.history.histories import Histories

FIELDS_MAX: Final = 5


async def add_fields(
    error: RunConflict, starts: Starts, histories: Histories, run_id: str, name: str, given: object
) -> None:
    """Add the fields to an error's message if the run's first input can be read. They count as the run's data."""
    with suppress(RaftoralError):
        group = await starts.routing.find_group(RunId(run_id))
        page = await histories.public_page(group, RunId(run_id), 0, 0)
        started = decode(page.events[0]) if page.events and not page.generation else None
        if isinstance(started, RunStarted) and started.name == name:
            command = await starts.command(RunId(run_id), name, started.version, given)
            fields = _differences(
                "input", normalize(started.input), normalize(unpack_trusted(command.input))
            )
            if named := ", ".join(visible(each[:200]) for each in islice(fields, FIELDS_MAX)):
                error.quoting(f"this start differs in {named}")


def _differences(path: str, old: Any, new: Any) -> Iterator[str]:
    if isinstance(old, dict) and isinstance(new, dict):
        for key in old | new:
            yield from _differences(f"{path}.{key}", old.get(key, ...), new.get(key, ...))
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, pair in enumerate(zip(old, new, strict=True)):
            yield from _differences(f"{path}[{index}]", *pair)
    elif repr(old) != repr(new):
        yield path
