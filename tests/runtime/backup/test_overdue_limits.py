"""After a restore, no time limit that has expired meanwhile shows that something did not happen."""

import time
from types import SimpleNamespace

import pytest

from raftoral import (
    BlockingNode,
    Callback,
    CallWorkflow,
    Compute,
    Race,
    ReceiveSignal,
    Registry,
    RunRef,
    Sleep,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.runtime.backup import rebootstrap
from tests.restoring import as_operator, restore
from tests.runtime.backup.overdue_timers import has_started_timer
from tests.waiting import until

pytestmark = [pytest.mark.long]

CHARGED, TOKENS = [], []


@activity("charge")
def charge(run: str) -> str:
    """Charge the card."""
    CHARGED.append(run)
    return "card"


@activity("keyed_charge", idempotent=True)
def keyed_charge(run: str) -> str:
    """Charge the card, under the idempotency key."""
    return charge(run)


@activity("publish")
def publish(token: str) -> None:
    """Hand out a callback's token."""
    TOKENS.append(token)


@durable
def signed():
    """Wait for a signature."""
    yield from ReceiveSignal("signed")


@durable
def pay(run: str):
    """Wait for work with the time limit that the run's name says."""
    if run == "heartbeat":
        callback = yield from Callback("c", str).heartbeat("1h")
        yield from Compute(None, publish, callback.token)
        return (yield from callback.wait())
    if run.startswith("races"):
        if run == "races-child":
            work = CallWorkflow("child", signed).best_effort()
        elif run == "races-run":
            work = RunRef("signed").result()
        else:
            work = Compute("charge", charge, run).queue("cards").best_effort()
        return (yield from Race("race", limit=Sleep("1h"), work=work)).name
    step = Compute("charge", keyed_charge if run == "idempotent" else charge, run)
    try:
        return (yield from step.queue("cards").deadline("1h"))
    except WorkflowFailed:
        return "invoice"


def node_of(folder):
    """Return a node with these workflows."""
    registry = Registry(workflows=[pay, signed], activities=[charge, keyed_charge, publish])
    return BlockingNode(registry, data=folder, listen="127.0.0.1:0", groups=1, dev=True)


def test_an_overdue_limit_starts_no_fallback(tmp_path, monkeypatch):
    """A step that waited in its queue is in doubt, and other work gets its turn before its timer."""
    runs = ["plain", "idempotent", "races-step", "races-child", "races-run", "heartbeat"]
    with node_of(tmp_path / "old") as node:
        node.set_queue("cards", concurrency=0)
        node.start(signed, id="signed")
        for run in runs:
            node.start(pay, run, id=run)
        for run in runs[:-1]:
            until(lambda run=run: has_started_timer(node.history(run)))
        until(lambda: TOKENS and "callback" in node.show("heartbeat").waiting_for)
        until(lambda: len(node.list(name="signed")) == 2)
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
    later = time.time_ns() + 2 * 3600 * 10**9
    monkeypatch.setattr(rebootstrap, "time", SimpleNamespace(time_ns=lambda: later))
    restore(tmp_path / "backup", tmp_path / "new")

    with node_of(tmp_path / "new") as node:
        node.advance_clock("3h")
        with as_operator(node):
            node.complete_callback(TOKENS[0], "done")
        node.reopen()
        until(lambda: node.show("plain").park_code == "restored_repeat")
        node.resume("plain")
        until(lambda: node.show("plain").holds)
        assert [each.in_doubt for each in node.show("plain").holds] == [True]
        until(lambda: all(node.show(run).park_code == "restored_timer" for run in runs[3:5]))

        # A step that is new since the restore cannot have been done.
        node.start(pay, "new", id="new")
        until(lambda: has_started_timer(node.history("new")))
        node.advance_clock("2h")
        assert node.wait("new").result == "invoice"

        node.set_queue("cards", concurrency=5)
        for each in node.list(name="signed"):
            node.signal(each.id, "signed")
        until(lambda: all(node.show(run).ended for run in runs[1:]))
        results = [node.show(run).result for run in runs[1:]]
        assert results == ["card", "work", "work", "work", "done"]
        assert sorted(CHARGED) == ["idempotent", "races-step"]
