"""Reads the histories of a workflow's finished runs from a cluster, one run at a time.

They are the input of a preview, which shows what edited code would have decided in those runs
(`raftoral.testing.preview`). A run has one history for each *generation*: it starts a new one when it continues as new,
or is retried. If some are missing, the run's ``gap`` says why.
"""

from __future__ import annotations

from heapq import merge
from itertools import islice
from typing import TYPE_CHECKING, Final

from raftoral.client.paging import PAGE_SIZE, iter_runs
from raftoral.errors import CodecFailed, ResultExpired, UnknownRun
from raftoral.replay.history import ContinuedAsNew, decode
from raftoral.runtime.base.sealing import decrypt_history
from raftoral.testing.preview import FinishedRun

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.client.clients import Client
    from raftoral.interface.views import HistoryView, RunView

GENERATIONS_MAX: Final = 20


def finished_runs(http: Client, name: str, limit: int, where: str = "") -> Iterator[FinishedRun]:
    """Yield up to ``limit`` completed and failed runs of the workflow ``name``, newest first. ``where`` is a filter."""
    size = min(limit, PAGE_SIZE)
    lists = [
        iter_runs(http, [each], size, name=name, where=where) for each in ("completed", "failed")
    ]
    # Each list is sorted newest first already, so merging them fetches only the pages that are needed.
    for run in islice(merge(*lists, key=lambda run: -run.started_at), limit):
        yield _with_generations(http, run)


def _with_generations(http: Client, run: RunView) -> FinishedRun:
    """Return a run with its histories, oldest first. They are read newest first, up to one that is unavailable."""
    histories: list[HistoryView] = []
    gap = ""
    for generation in range(run.generation, -1, -1):
        if run.generation - generation >= GENERATIONS_MAX:
            gap = f"only the last {GENERATIONS_MAX} generations were compared"
            break
        try:
            view = decrypt_history(http.history(run.id, generation=generation))
        except ResultExpired, UnknownRun:
            gap = "its earlier generations are gone" if histories else "its history is gone"
            break
        except CodecFailed:
            gap = "its history cannot be decrypted"
            break
        # An earlier generation that did not continue as new was retried. The next one starts with a copy of the
        # events that the retry has kept, so this one is skipped.
        if not histories or isinstance(decode(view.events[-1]), ContinuedAsNew):
            histories.append(view)
    return FinishedRun(run.id, histories[::-1], gap)
