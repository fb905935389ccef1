"""Names the workflow code that takes the nodes' time or memory, for `raftoral doctor` and `raftoral attention`.

Version 3 of ``report`` sorts a huge list in its workflow code. That code shares a thread with Raft, so the node
*aborts* a call that takes too long. An operator sees only slow runs, and needs to know which line to correct. Likewise,
a workflow that keeps large variables while it waits fills the node's memory budget, and pushes other runs out of the
cache.

Each node sends its worst cases to its peers, so that any node can name them. They travel in its `Symptoms`, its report
on its own health, and have versions and source lines, but no values.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Any, Final

from raftoral.advice.wording import plural
from raftoral.interface.explanations import literal
from raftoral.interface.peer_records import read_response
from raftoral.interface.views import WarningView
from raftoral.runtime.execution.driver.cache_budget import MB, MemoryUse
from raftoral.runtime.execution.replays.guard import RUN, SlowCode

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from raftoral.ids import NodeId
    from raftoral.runtime.monitoring.symptoms import Symptoms

REPORTED_MAX: Final = 10
SLOW_S: Final = 5
"""Code that was never aborted is reported after this much time in long calls. A busy machine causes some too."""


def slow_rows(records: Iterable[SlowCode]) -> list[list[Any]]:
    """Return a node's slowest code, aborted code first. Each row is the fields of a `SlowCode`, to be sent to peers."""
    # A `SlowCode` has the totals of one version's code: how often it was aborted, and its seconds in long calls.
    notable = [each for each in records if each.aborts or each.seconds >= SLOW_S]
    notable.sort(key=lambda each: (not each.aborts, -each.seconds))
    return [
        [*each._replace(seconds=max(1, round(each.seconds)))] for each in notable[:REPORTED_MAX]
    ]


def code_warnings(symptoms: Mapping[NodeId, Symptoms]) -> Iterator[WarningView]:
    """Yield a warning for each version with slow code, and for each node whose memory budget is full."""
    # The reports of all nodes, by (kind, workflow, version). The kind says what the code was called for: `RUN` for the
    # replay of a run, or another word, such as "retry".
    by_code: dict[tuple[object, ...], list[SlowCode]] = {}
    for _, reported in sorted(symptoms.items()):
        for row in reported.slow_code:
            code = read_response(SlowCode, row)
            by_code.setdefault((code.kind, code.workflow, code.version), []).append(code)
    yield from map(_slow_warning, by_code.values())
    for node, reported in sorted(symptoms.items()):
        # A node sends this only if it has recently exceeded its budget. It describes the version whose runs take the
        # most memory.
        if reported.memory:
            yield _memory_warning(node, read_response(MemoryUse, reported.memory))


def _slow_warning(reports: list[SlowCode]) -> WarningView:
    """Return the warning for one version's code: the totals of all nodes' reports, and the line of the worst one."""
    code = max(reports, key=lambda each: (each.aborts, each.seconds))
    aborts, seconds = sum(each.aborts for each in reports), sum(each.seconds for each in reports)
    name = f"{code.workflow} version {code.version}" if code.version else code.workflow
    subject = name if code.kind == RUN else f"the {code.kind} code of {name}"
    text = f"{subject} has recently computed for {seconds:,} s at {code.line}"
    hint = "Correct that code, or move the work into an activity"
    if aborts:
        text += f", and was aborted {plural(aborts, 'time')}"
    if aborts and code.kind == RUN:
        where = shlex.quote(f"workflow == {literal(code.workflow)} and version == {code.version}")
        hint += f". To end all live runs of that version, see `raftoral bulk terminate --where {where} --dry-run`"
    return WarningView("code_slow", "warning" if aborts else "note", text, hint)


def _memory_warning(node: NodeId, use: MemoryUse) -> WarningView:
    return WarningView(
        "cache_full",
        "note",
        f"the memory budget of node {node} is full: {use.workflow} version {use.version} takes "
        f"{use.size / MB:,.1f} MB for {plural(use.runs, 'run')} waiting at {use.line}",
        "Evicted runs are replayed when they continue. Keep less in that workflow's variables, or raise --cache-mb",
        node=node,
    )
