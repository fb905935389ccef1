"""Advice and metrics stay true when a key file is damaged, a majority is lost, or a restore has parked a run."""

from types import SimpleNamespace

import pytest

from raftoral.ids import Millis
from raftoral.interface.explanations import parked_commands, why
from raftoral.interface.park_codes import park_code
from raftoral.interface.views import NodeView, RunView, WarningView
from raftoral.machines.cluster import encryption_keys
from raftoral.machines.runs import restored_runs
from raftoral.owner import stalls
from raftoral.runtime.monitoring import metrics
from raftoral.runtime.monitoring.cluster_snapshot import ClusterSnapshot
from raftoral.runtime.monitoring.health import warnings_of
from tests import virtual


@pytest.mark.parametrize(("ids", "advice"), [([], "move it aside"), ([b"old!"], "keys merge")])
def test_only_a_usable_key_file_can_be_merged(ids, advice):
    """A node whose file is unusable reports no keys."""
    cluster = ClusterSnapshot(
        [NodeView(1, "a", "127.0.0.1:1", "", True, True, "voter", [0])],
        [],
        Millis(0),
        key_reports={1: encryption_keys.Report(encryption_keys.FILE, ids)},
        active_keys=[b"old!", b"new!"],
    )
    (warning,) = [each for each in warnings_of(cluster) if each.code.startswith("key")]
    assert (warning.code, advice in warning.hint) == ("key_missing", True)
    assert ("Do not replace" in warning.hint) == bool(ids)


@pytest.mark.parametrize(
    ("leader", "codes", "complete"), [(2, [], 1), (0, [], 0), (1, [], 0), (2, ["no_majority"], 0)]
)
def test_a_scrape_is_incomplete_while_nobody_counts_a_group(monkeypatch, leader, codes, complete):
    """The group has no leader, or this node is not yet active as one, or another group has no majority."""

    async def no_rows(_groups):
        return []

    async def warnings(_engine, _timeout):
        return [WarningView(code, "error", "") for code in codes]

    monkeypatch.setattr(metrics, "all_warnings", warnings)
    for name in (
        "_workflow_and_activity_metrics",
        "_node_metrics",
        "_cache_metrics",
        "_background_metrics",
    ):
        monkeypatch.setattr(metrics, name, lambda *_: [])
    engine = SimpleNamespace(
        node=1,
        host=SimpleNamespace(groups={1: SimpleNamespace(leader=leader, is_active_leader=False)}),
        services=SimpleNamespace(
            counts=SimpleNamespace(of_groups=no_rows), routing=SimpleNamespace(is_here=bool)
        ),
    )

    async def story():
        assert f"raftoral_scrape_complete {complete}.0" in await metrics.metrics_of(engine)

    virtual.run(story())


@pytest.mark.parametrize(
    ("reason", "advice"),
    [
        ("KeyError: 5", "`raftoral amend FILE`"),
        (restored_runs.park_reason("pay", "pay"), "not done: `raftoral resume a` runs the step"),
        (restored_runs.park_reason("pay", "all[0]/pay"), "`raftoral skip a 'all[0]/pay'`"),
        (
            "the cluster was restored, and the lost one took another path. Terminate the run",
            "Terminate the run",
        ),
        (f"{stalls.REASON}it waits for nothing", "`raftoral resume a` tries again"),
        (stalls.CRASH_REASON, "`raftoral terminate a`"),
        ("", "with the scope values"),
    ],
)
def test_the_advice_for_a_parked_run_suits_its_reason(reason, advice):
    """Only broken code is amended, and nothing that a restore may have parked is simply tried again."""
    code = reason and park_code(reason, is_refused=False)
    run = RunView("a", "w", 1, "parked", 1, 1, 1, 1, 0, reason=reason, park_code=code)
    commands = " ".join(parked_commands(run))
    assert advice in (commands or str(why(run, 0)))
    assert ("amend" in commands) == reason.startswith("KeyError")
    assert "amend" not in " ".join(parked_commands(run, is_editable=True))
    if not reason or "restored" in reason:
        assert "tries again" not in commands
