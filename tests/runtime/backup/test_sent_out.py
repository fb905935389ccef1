"""What a step has sent out stays valid after a restore, but never answers another request."""

from datetime import UTC, datetime, timedelta

import pytest

from raftoral import (
    Approval,
    BlockingNode,
    Callback,
    Compute,
    Decision,
    InvalidInput,
    ReceiveSignal,
    Registry,
    Subscribe,
    Topic,
    UnknownCallback,
    activity,
    current_attempt,
    durable,
)
from raftoral.cli import main
from tests.restoring import as_operator
from tests.waiting import until

pytestmark = [pytest.mark.long]

SENT = {}
MOVES = Topic("moved", str)


@activity(idempotent=True)
def send(link: str, run: str) -> None:
    """Record a link or a token with its idempotency key."""
    SENT.setdefault(run, []).append((current_attempt().idempotency_key, link))


@activity(idempotent=True)
def look_up() -> int:
    """Return what may differ each time."""
    return 7


@durable
def pay(run: str):
    """Ask about the payment that a signal names."""
    payment = yield from ReceiveSignal("payment", int)
    if run.startswith("approval"):
        return bool((yield from Approval("manager", payment).notify(send, run)))
    if run == "untied":
        yield from Compute("amount", look_up)
    callback = yield from Callback("paid", bool)
    yield from Compute("send", send, callback.token, run)
    return (yield from callback.wait())


@durable
def shipment(since: datetime):
    """Return the first move since a time."""
    yield from Subscribe(MOVES, "box", since=since)
    return (yield from ReceiveSignal(MOVES))


def node_of(folder):
    """Return a node with these workflows."""
    registry = Registry(workflows=[pay, shipment, MOVES], activities=[send, look_up])
    return BlockingNode(registry, data=folder, listen="127.0.0.1:0", groups=1)


def restored(folder):
    """Return a node on the backup in a folder."""
    assert main(["restore", str(folder / "backup"), "--data", str(folder / "new")]) == 0
    return node_of(folder / "new")


def test_a_link_or_a_token_answers_only_its_own_request(tmp_path):
    """The ``other`` runs get another payment after the restore, and one run is started again."""
    runs = ["approval", "approval-other", "callback", "callback-other", "untied"]
    SENT.clear()
    with node_of(tmp_path / "old") as node:
        for run in runs:
            node.start(pay, run, id=run)
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
        node.start(pay, "approval-new", id="approval-new")
        for run in (*runs, "approval-new"):
            node.signal(run, "payment", 1)
        until(lambda: len(SENT) == 6)
    with restored(tmp_path) as node, as_operator(node):
        node.start(pay, "approval-new", id="approval-new")
        for run in (*runs, "approval-new"):
            node.signal(run, "payment", 2 if run.endswith("other") else 1)
        node.reopen()
        until(lambda: all(len(SENT[run]) == 2 for run in SENT if run != "untied"))

        node.decide(SENT["approval"][0][1], Decision(True))
        node.complete_callback(SENT["callback"][0][1], True)
        for run in "approval-other", "approval-new":
            (old_key, old), (new_key, new) = SENT[run]
            assert old_key != new_key
            with pytest.raises(UnknownCallback):
                node.decide(old, Decision(True))
            node.decide(new, Decision(True))
        with pytest.raises(UnknownCallback):
            node.complete_callback(SENT["callback-other"][0][1], True)

        until(lambda: node.show("untied").park_code == "restored_repeat")
        assert "callback's token" in node.show("untied").reason
        node.resume("untied")
        until(lambda: len(SENT["untied"]) == 2)
        node.complete_callback(SENT["untied"][0][1], True)
        assert all(node.wait(run, 30).result for run in ("approval", "callback", "untied"))


def test_a_resent_event_needs_its_time_to_pass_since(tmp_path):
    """The subscriber parks until the operator has given it."""
    with node_of(tmp_path / "old") as node:
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
        first = datetime.now(UTC)
        with pytest.raises(InvalidInput, match="after a restore"):
            node.publish(MOVES, "box", "delivered", published_at=first)
    since = first + timedelta(milliseconds=2)
    with restored(tmp_path) as node, as_operator(node):
        node.publish(MOVES, "box", "delivered", id="m-1")
        node.start(shipment, since, id="s")
        node.reopen()
        until(lambda: "--published-at" in node.show("s").reason)
        node.publish(MOVES, "box", "delivered", id="m-1", published_at=first)
        node.publish(MOVES, "box", "loaded")
        node.resume("s")
        assert node.wait("s", 30).result == "loaded"
