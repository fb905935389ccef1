"""A step that is repeated after a restore keeps its key, although releases and moves were lost with the cluster."""

import time
from datetime import datetime, timedelta
from types import SimpleNamespace

import pytest

from raftoral import (
    BlockingNode,
    Compute,
    ContinueAsNew,
    Flow,
    HistoryIsLong,
    Now,
    Registry,
    SleepUntil,
    activity,
    current_attempt,
    durable,
    run_version,
)
from raftoral.cli import main
from raftoral.machines.runs.restored_runs import TIMER_REASON
from raftoral.runtime.backup import rebootstrap
from tests.restoring import as_operator
from tests.runtime.backup.overdue_timers import has_started_timer
from tests.waiting import until

pytestmark = [pytest.mark.long]

PERIOD = timedelta(hours=2)
KEYS = []


@activity("charge", idempotent=True)
def charge(_due: datetime) -> None:
    """Record the key of a charge."""
    KEYS.append(current_attempt().idempotency_key)


@activity("audit", idempotent=True)
def audit() -> None:
    """Do nothing."""


def renew(due: datetime | None = None) -> Flow[None]:
    """Charge once in each period. Version 2 adds an unnamed step before the charge."""
    due = due or (yield from Now()) + PERIOD
    if not (yield from HistoryIsLong()):
        yield from SleepUntil(due)
        if run_version() >= 2:
            yield from Compute(None, audit)
        yield from Compute(None, charge, due)
        due += PERIOD
    yield from ContinueAsNew(due).on_newest()


def node_of(folder, version, **settings):
    """Return a node on a release."""
    code = durable("renew", version=version)(renew)
    registry = Registry(workflows=[code], activities=[charge, audit])
    return BlockingNode(registry, data=folder, listen="127.0.0.1:0", groups=1, dev=True, **settings)


def await_release(node):
    """Wait until new runs take version 2."""
    until(lambda: any(each.version == 2 and each.share for each in node.definitions()))


def await_charges(node, count):
    """Wait until the run sleeps after that many charges."""
    until(lambda: len(KEYS) == count and node.show("r").waiting_for)
    until(lambda: has_started_timer(node.history("r")))


def restore(tmp_path, monkeypatch, hours):
    """Restore the backup some hours after it was taken, and return the new data folder and the keys so far."""
    later = time.time_ns() + hours * 3600 * 10**9
    monkeypatch.setattr(rebootstrap, "time", SimpleNamespace(time_ns=lambda: later))
    assert main(["restore", str(tmp_path / "backup"), "--data", str(tmp_path / "new")]) == 0
    lost, KEYS[:] = [*KEYS], []
    return tmp_path / "new", lost


@pytest.fixture
def old(tmp_path):
    """Return the data folder of a cluster on version 1, which has been backed up with one sleeping run."""
    KEYS.clear()
    with node_of(tmp_path / "old", 1) as node:
        node.start("renew", id="r")
        await_charges(node, 0)
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
    return tmp_path / "old"


def parks(node, generation):
    """Wait until the run has parked before the timer of a generation."""
    until(lambda: (view := node.show("r")).generation == generation and view.reason == TIMER_REASON)


def test_timers_from_before_a_lost_release_fire_on_the_earlier_version(old, tmp_path, monkeypatch):
    """The new cluster starts on the later code, which would move the run too early."""
    with node_of(old, 1) as node:
        node.advance_clock("5h")
        await_charges(node, 2)
    new, lost = restore(tmp_path, monkeypatch, 5)
    with node_of(new, 2) as node, as_operator(node):
        await_release(node)
        node.advance_clock("5h")
        parks(node, 0)
        node.set_version("renew", 1, "active")
        node.resume("r")
        parks(node, 1)
        node.resume("r")
        await_charges(node, 2)
    assert lost == KEYS


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("as_new", [False, True])
@pytest.mark.parametrize("reopens", [False, True])
def test_a_lost_move_is_repeated_before_the_timer(old, tmp_path, monkeypatch, as_new, reopens):
    """The move itself fires none."""
    with node_of(old, 2) as node:
        await_release(node)
        node.migrate("r", 2, as_new=as_new)
        node.advance_clock("3h")
        await_charges(node, 1)
    new, lost = restore(tmp_path, monkeypatch, 3)
    with node_of(new, 2) as node, as_operator(node):
        await_release(node)
        node.advance_clock("3h")
        parks(node, 0)
        node.migrate("r", 2, as_new=as_new)
        parks(node, int(as_new))
        assert KEYS == []
        node.reopen() if reopens else node.resume("r")
        await_charges(node, 1)
    assert lost == KEYS
