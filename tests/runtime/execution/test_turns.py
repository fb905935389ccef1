"""The guards of a run's turn that whole clusters rarely reach. Each test gives the method stand-ins for its objects."""

from functools import partial
from unittest.mock import MagicMock

import pytest

from raftoral.ids import NO_NODE
from raftoral.machines.records import runs
from raftoral.owner.obstacles import Handling
from raftoral.runtime.execution.driver.driver import Driver
from raftoral.runtime.execution.driver.executor import Executor

THIS_NODE = 1


def new_run(**core):
    """Return a cached run without a replay, attempts or obstacles."""
    cached = MagicMock(id="r", attempts={}, vault=None, examination=None)
    cached.core.configure_mock(**{"replay": None, "obstacles": {}, "is_owner": True, **core})
    return cached


@pytest.mark.parametrize("is_owner", [False, True])
def test_only_the_owner_looks_up_the_rows_of_a_restored_run(is_owner):
    """The look-up calls the application's activities."""
    driver = MagicMock()
    replay = MagicMock(compensable={}, left_out=None)
    cached = new_run(replay=replay, obstacles=MagicMock(), is_owner=is_owner)
    cached.core.run.unadmitted = False
    Driver._review(driver, cached)
    assert driver._check_restored.called == is_owner


@pytest.mark.parametrize("is_owner", [False, True])
def test_only_the_owner_decides_to_keep_a_run_whose_activities_it_lacks(is_owner):
    """On another member the obstacle stays."""
    driver = MagicMock(**{"_placement.may_keep.return_value": True})
    cached = new_run(obstacles={Handling.HAND_OVER_VERSION: "lacks one"}, is_owner=is_owner)
    Driver._review(driver, cached)
    assert (Handling.HAND_OVER_VERSION in cached.core.obstacles) != is_owner


@pytest.mark.parametrize("is_withdrawn", [False, True])
def test_a_pause_recalls_the_attempts_that_it_cannot_withdraw(is_withdrawn):
    """Such an attempt may be on its way to a worker."""
    driver = MagicMock(**{"_attempts.withdraw.return_value": is_withdrawn})
    cached = new_run()
    cached.attempts = {"step": MagicMock()}
    cached.core.run.status = runs.PAUSED
    Driver._review(driver, cached)
    assert driver._attempts.recall.called != is_withdrawn


@pytest.mark.parametrize(("chosen", "keeps_refusals"), [(NO_NODE, False), (2, True)])
def test_only_a_handover_to_a_chosen_member_keeps_the_refusals(chosen, keeps_refusals):
    """Any other handover is a refusal by this node."""
    driver = MagicMock(_refused_elsewhere={"r"}, **{"_placement.next_owner.return_value": chosen})
    Driver._give_up_run(driver, new_run(), MagicMock())
    assert driver.hand_over.call_args.kwargs["keeps_refusals"] is keeps_refusals


def new_executor(cached):
    """Return an executor that has one cached run, and its own `_update_replay`."""
    executor = MagicMock(_step_counts=None, **{"cached.get.return_value": cached})
    executor._guard.accounts = {}
    executor._agenda.was_backlog = False
    executor._update_replay = partial(Executor._update_replay, executor)
    cached.cost = cached.weigh_at = 0
    return executor


@pytest.mark.parametrize("was_backlog", [False, True])
def test_a_run_with_a_new_event_gets_its_turn_despite_its_idle_mark(was_backlog):
    """The mark does not show that event."""
    executor = new_executor(new_run())
    executor._agenda.was_backlog = was_backlog
    executor._skip_replay.return_value = True
    Executor._process(executor, "r")
    assert executor._proceed.called != was_backlog


@pytest.mark.parametrize("unfed", [0, 5])
def test_a_run_does_not_proceed_before_its_replay_has_caught_up(unfed):
    """It returns to the agenda instead."""
    executor = new_executor(new_run(replay=MagicMock(unfed=unfed)))
    Executor._process(executor, "r")
    assert (executor._proceed.called, executor._agenda.add.called) == (not unfed, bool(unfed))


@pytest.mark.parametrize(
    ("owner", "used", "is_loaded"),
    [(NO_NODE, 50, True), (NO_NODE, 51, False), (THIS_NODE, 100, True)],
)
def test_a_run_that_this_node_need_not_act_on_is_loaded_only_into_half_the_memory(
    owner, used, is_loaded
):
    """One that it owns is always loaded."""
    executor = MagicMock(_node=THIS_NODE, _is_published=True, cached={}, cached_runs_max=10)
    executor.evicted = {"r": MagicMock(owner=owner)}
    executor._budget.configure_mock(total=used, bytes_max=100)
    assert Executor._should_load(executor, "r") is is_loaded
