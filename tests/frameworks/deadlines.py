"""Workflows whose timers compete with signals, and what every kind of outbox guarantees them."""

from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from itertools import count
from unittest.mock import patch

from raftoral import (
    Approval,
    BlockingNode,
    Callback,
    Flow,
    Parallel,
    Race,
    ReceiveSignal,
    Registry,
    Sleep,
    SleepUntil,
    WorkflowFailed,
    durable,
    scope,
)
from raftoral.owner import decisions
from raftoral.transactions import outbox
from tests.waiting import until

GO = ReceiveSignal("go", str)


@durable
def wait(kind: str) -> Flow[str | None]:
    """Return the signal if it beats a short timer of this kind."""
    if kind == "race":
        return (yield from Race("answer", go=GO, due=Sleep("1ms"))).value
    if kind == "direct":
        return (yield from ReceiveSignal("go", str, outbox=False).timeout("1ms"))
    if kind == "zero":
        yield from Sleep("1ms")
        return (yield from GO.timeout("0s"))
    if kind == "beside":
        order = []
        yield from Parallel("both", go=_note(order, GO), due=_note(order, Sleep("1ms")))
        return order[0]
    return (yield from GO.timeout("1ms"))


def _note(order, effect):
    order.append((yield from effect))


@durable
def ask(kind: str) -> Flow[str]:
    """Race the signal against a short time limit of an approval or a callback, and then sleep."""
    won = yield from Race("answer", go=GO, asked=_answer(kind))
    yield from Sleep("1ms")
    return won.name


def _answer(kind):
    if kind == "approval":
        return (yield from Approval("boss", 1).timeout("1ms"))
    callback = Callback("reply")
    pending = yield from (
        callback.timeout("1ms") if kind == "callback" else callback.heartbeat("1ms")
    )
    try:
        return (yield from pending.wait())
    except WorkflowFailed:
        return None


@durable
def outrun() -> Flow[str]:
    """Let an approval whose limit has passed lose to another approval, and then sleep."""
    won = yield from Race("answer", go=GO, asked=_answer("approval"), other=Approval("other", 2))
    yield from Sleep("1ms")
    return won.name


@durable
def collect(ends: datetime) -> Flow[list[str]]:
    """Return the signals that come before a date."""
    bids = []
    for number in count():
        with scope(f"bid{number}"):
            won = yield from Race("bid", go=GO, due=SleepUntil(ends))
        if won.name == "due":
            break
        bids.append(won.value)
    return bids


@durable
def nap() -> Flow[None]:
    """Sleep."""
    yield from Sleep("1ms")


KINDS = ("timeout", "race", "zero", "beside")


def node_of(databases, **options):
    """Return a node with the workflows above."""
    registry = Registry(workflows=[wait, ask, outrun, collect, nap], databases=databases)
    return BlockingNode(registry, listen="127.0.0.1:0", groups=1, **{"data": ":memory:"} | options)


@contextmanager
def frozen_timers():
    """Let no timer fire before the end of the block."""

    def postpone(_due, state, _event):
        return decisions.Later(state.now() + 20)

    with patch.object(decisions, "_settle_when_due", postpone):
        yield


def check_restart_across_deadlines(folder, databases, send, query):
    """Rows from before the deadlines win after a restart, and each id counts once, also after its run's end.

    ``send`` commits a signal. The second start reads a few rows at a time, as it does in a backlog.
    """
    for name, runs_per_query in (("few", outbox.RUNS_PER_QUERY), ("backlog", 2)):
        for kind in KINDS:
            send(f"{name}-{kind}", "go", "in time")
        for bid in "aabcbdef":
            send(f"{name}-bids", "go", bid, id=bid)
        with frozen_timers(), node_of([], data=folder / name) as node:
            for kind in KINDS:
                node.start(wait, kind, id=f"{name}-{kind}")
            node.start(collect, datetime.now(UTC) + timedelta(milliseconds=1), id=f"{name}-bids")
            node.start(wait, "timeout", id="silent")
        with (
            patch.object(outbox, "RUNS_PER_QUERY", runs_per_query),
            node_of(databases, data=folder / name) as node,
        ):
            assert [node.wait(f"{name}-{kind}").result for kind in KINDS] == ["in time"] * 4
            assert node.wait(f"{name}-bids").result == [*"abcdef"]
            assert node.wait("silent").result is None
            send(f"{name}-bids", "go", "a", id="a")
            until(lambda: not query("select 1 from raftoral_outbox where state = 'pending'"))
        assert not query("select 1 from raftoral_outbox where state = 'refused'")
        query("delete from raftoral_outbox")
