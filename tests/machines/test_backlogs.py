"""An entry does bounded work, however many calls wait and however many runs are stored."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftoral.codec import pack
from raftoral.ids import Index, RunId, Version
from raftoral.machines.children.children import Parent
from raftoral.machines.commands import CountRuns, ReportEnd, StartRun, TendQueues, Terminate
from raftoral.machines.queues import grants, queues
from raftoral.machines.records import parent_index
from raftoral.machines.runs import listing
from raftoral.replay.effects.queues import NO_LIMIT
from tests.machines.group import Group
from tests.machines.queued import Queues

CALLS = 450


def with_backlog(cluster_format: int, *, has_keys: bool) -> Queues:
    """Return a closed queue with waiting calls."""
    group = Queues(concurrency=0)
    group.cluster_format = cluster_format
    keys = [f"key-{each % 300}" if has_keys else "" for each in range(CALLS)]
    group.say("a", *((number, key, 5, number) for number, key in enumerate(keys, start=1)))
    return group


def granted_until_idle(group: Queues) -> list[list[int]]:
    """Return the calls that the last entry has granted, and those of each tick of the leader."""
    batches = []
    while True:
        batches.append([each.number for each in group.events if hasattr(each, "number")])
        if not grants.may_grant(group.state, group.now):
            return batches
        group.apply(TendQueues([], []))


@pytest.mark.parametrize("has_keys", [False, True])
@pytest.mark.parametrize(
    "limits", [{}, {"per_key": 1}, {"fair": True}, {"fair": True, "concurrency": 400}]
)
def test_a_backlog_is_admitted_in_batches(limits: dict[str, int], has_keys: bool) -> None:
    """The order is that in which one entry of the earlier format admits them all."""
    earlier, group = (with_backlog(each, has_keys=has_keys) for each in (8, 9))
    for each in (earlier, group):
        each.set(**{"concurrency": NO_LIMIT, **limits})
    [at_once], batches = granted_until_idle(earlier), granted_until_idle(group)
    assert len(at_once) >= 300
    assert max(map(len, batches)) == grants.GRANTS_MAX
    assert [number for batch in batches for number in batch] == at_once
    assert queues.find(group.state, "q") == queues.find(earlier.state, "q")


def test_a_new_limit_per_key_holds_while_the_index_is_rebuilt() -> None:
    """No call is granted by the old index, also not for a turn in between."""
    group = with_backlog(9, has_keys=True)
    group.set(per_key=1)
    assert group.say("a", (999, "key-0", 5, 999)) == []
    granted_until_idle(group)
    assert group.held() == [*range(1, 301)]


def test_a_released_permit_does_not_admit_the_whole_backlog() -> None:
    """Many turns share one entry, so each grants only a few."""
    group = with_backlog(9, has_keys=False)
    group.set()
    assert len(group.say("a", back=(1,))) == grants.GRANTS_MAX - 1 + grants.GRANTS_PER_CALL


def start(group: Group, run_id: str, schedule: str = "") -> None:
    """Start a run, a millisecond after the last."""
    command = StartRun(RunId(run_id), "w", Version(1), "m", pack({"x": 1}), Index(0))
    if schedule:
        command = replace(command, parent=Parent(schedule, 0, "", False, Index(1)).encode())
    assert group.apply(command)[0] == "ok"
    group.now += 1


def runs_of(group: Group, parent: str) -> list[str]:
    """Return what the index has for a parent."""
    wanted = listing.Range(parent_index.facet(parent))
    return [run.id for run in listing.runs_in(group.state, wanted, None)]


def test_the_index_by_parent_takes_in_earlier_runs_and_follows_changes() -> None:
    """Nothing is indexed in the earlier format. A run that gets a parent is added, and a purged one removed."""
    group = Group(cluster_format=8)
    for number in range(5):
        start(group, f"s@{number}", "s")
    start(group, "alone")
    group.apply(CountRuns(100))
    assert runs_of(group, "s") == []

    group.cluster_format = 9
    group.apply(CountRuns(2))
    start(group, "s@5", "s")
    start(group, "t@0", "t")
    while not parent_index.is_complete(group.state):
        group.apply(CountRuns(2))
    assert runs_of(group, "s") == [f"s@{number}" for number in reversed(range(6))]

    group.apply(ReportEnd(RunId("alone"), "t"))
    assert runs_of(group, "t") == ["t@0", "alone"]
    group.apply(Terminate(RunId("t@0"), "why"))
    assert group.forget() == ["t@0"]
    assert len([*group.state.scan(b"l/" + parent_index.facet("t"))]) == 1
