"""Steps on other runs, on one node in virtual time."""

import asyncio

import pytest

from raftoral import UsageError
from raftoral.machines.runs import mail
from tests.runtime.control.ask_flows import LEDGER, Note, asker, cluster, desk
from tests.runtime.control.asks import ask, retried, virtual


@pytest.mark.long
@virtual
async def test_a_parent_acts_on_its_child():
    """No message overtakes the child's start, and each value has its type."""
    async with cluster() as node:
        view = await ask(
            node, "child", "signal", "update", "end", "result", "me", until="completed"
        )
        assert view.result == (
            "[None, 'seat1', Note(text='bye1', weight=0.5), RunInfo(id='r', parent=None)]"
        )
        assert LEDGER == ["hello", "seat", "bye"]


@pytest.mark.long
@virtual
async def test_an_ask_that_cannot_be_delivered_fails_its_step():
    """The run fails with the name of the cause, and does not park. The steps declare the refusals of messages."""
    async with cluster("seat") as node:
        await node.start(desk, id="d")
        await node.start(desk, id="over")
        await node.terminate("over")
        cases = [
            *(("nobody", verb, "UnknownRun") for verb in ("signal", "update", "cancel", "result")),
            *(("over", verb, "RunEnded") for verb in ("signal", "update", "cancel")),
            *(("d", f"bad {what}", "InvalidInput") for what in ("signal", "update", "name")),
            *(("", verb, "SelfWait") for verb in ("update", "result")),
            ("over", "result", "Terminated"),
            ("d", "bad start", "UnknownDefinition"),
            ("d", "update", "Broken"),
        ]
        for n, (target, verb, name) in enumerate(cases):
            await node.start(asker, target or f"r{n}", [verb], id=f"r{n}")
            assert (await node.reaches(f"r{n}", "failed")).error.name == name
        assert not LEDGER


@pytest.mark.long
@virtual
async def test_a_message_starts_its_target():
    """The target is absent for the first, and completed for the second."""
    async with cluster() as node:
        await ask(
            node, "signal with start", "end", "result", "update with start", until="completed"
        )
        assert LEDGER == ["hello", "bye", "seat"]


@virtual
async def test_a_full_mailbox_delays_the_step(monkeypatch):
    """An update that is cancelled meanwhile never arrives."""
    monkeypatch.setattr(mail, "MAILBOX_MAX", 1)
    async with cluster() as node:
        await node.start(desk, id="d")
        await node.pause("d")
        await node.start(asker, "d", ["signal", "update"], id="first")
        await asyncio.sleep(1)
        await ask(node, "briefly hold", "signal")
        await asyncio.sleep(8)
        assert (await node.show("r")).waiting_for == "send signal note to run d (send#0)"
        await node.resume("d")
        assert (await node.reaches("r", "completed")).result == "['late', None]"
        await asyncio.sleep(15)
        assert LEDGER == ["hello", "seat", "hello"]


@pytest.mark.long
@virtual
async def test_a_response_of_another_type_parks_and_can_be_compensated():
    """The update has taken effect, so a cancellation undoes it."""
    async with cluster() as node:
        await node.start(desk, id="d")
        assert (
            "RunRef('d').update('take')" in (await ask(node, "bad returns", until="parked")).reason
        )
        await node.cancel("r")
        await node.reaches("r", "cancelled")
    assert LEDGER == ["seat", "-seat1"]


# ------------------------------------------------------------------ cancellation
@pytest.mark.long
@pytest.mark.parametrize(
    ("verb", "delay", "ledger"),
    [
        ("update", "5s", []),
        ("hold", "5s", []),
        ("update", "0s", ["seat"]),
        ("hold", "0s", ["seat", "-seat1"]),
        ("result", "0s", []),
    ],
)
@pytest.mark.parametrize("by_race", [False, True])
@virtual
async def test_a_cancelled_ask_leaves_its_target_running(verb, delay, ledger, by_race):
    """An unread update is withdrawn. One that was read is awaited only to be compensated."""
    async with cluster() as node:
        await node.start(desk, delay, id="d")
        await ask(node, "briefly " * by_race + verb)
        if not by_race:
            await node.cancel("r")
        await asyncio.sleep(3)
        assert (await node.show("r")).ended == (len(ledger) < 2)
        await node.reaches("r", "completed" if by_race else "cancelled")
        await asyncio.sleep(3)
        target = await node.show("d")
        assert (target.status, target.unread, LEDGER) == ("running", [], ledger)


@pytest.mark.long
@virtual
async def test_a_posted_signal_is_not_recalled_nor_repeated(monkeypatch):
    """Its run is cancelled while the mailbox is full, and cannot be retried."""
    monkeypatch.setattr(mail, "MAILBOX_MAX", 1)
    async with cluster() as node:
        await node.start(desk, id="d")
        await node.pause("d")
        await node.signal("d", "note", Note("first"))
        await ask(node, "signal")
        await node.cancel("r")
        await node.reaches("r", "cancelled")
        await node.resume("d")
        await asyncio.sleep(6)
        assert LEDGER == ["first", "hello"]
        with pytest.raises(UsageError, match="`send#0` may have had an effect"):
            await retried(node)
    assert LEDGER == ["first", "hello"]


@pytest.mark.long
@pytest.mark.parametrize(("delay", "error"), [("1m", "RunEnded"), ("0s", "Unanswered")])
@virtual
async def test_the_end_of_the_target_fails_an_update(delay, error):
    """It takes effect once: a retry sends it again only if it was not read."""
    async with cluster() as node:
        await node.start(desk, delay, id="d")
        await ask(node, "update")
        await node.terminate("d")
        assert (await node.reaches("r", "failed")).error.name == error
        await node.retry("d")
        if error == "Unanswered":
            with pytest.raises(UsageError, match="`send#0` may have had an effect"):
                await retried(node)
            await asyncio.sleep(15)
        else:
            assert (await retried(node)).result == "['seat1']"
    assert LEDGER == ["seat"]


# ------------------------------------------------------------------ continue as new
@pytest.mark.long
@virtual
async def test_a_new_generation_sends_new_messages():
    """Its step has the same path as the one before, whose waits have ended."""
    async with cluster() as node:
        await node.start(desk, id="d")
        await ask(node, "signal", "briefly result", "again", until="completed")
    assert LEDGER == ["hello", "hello"]


@pytest.mark.long
@virtual
async def test_messages_and_waiters_carry_over_at_the_target():
    """Both asks were made of its first generation."""
    async with cluster() as node:
        await node.start(desk, "1h", id="d")
        await node.start(asker, "d", ["result"], id="w")
        await ask(node, "update", "end")
        assert (await node.show("w")).waiting_for == "await run d (result#0)"
        await node.signal("d", "end", "again")
        assert "bye1" in (await node.reaches("w", "completed", 20)).result
        assert LEDGER == ["seat", "bye"]


# ------------------------------------------------------------------ retry


@pytest.mark.long
@virtual
async def test_a_retry_repeats_a_refused_update():
    """It has a new id, so the stored refusal does not apply."""
    async with cluster("seat") as node:
        await node.start(desk, id="d")
        view = await ask(node, "update", until="failed")
        assert [(each.path, each.reason) for each in view.retry_steps] == [("send#0", "failed")]
        assert (await retried(node)).result == "['seat1']"


@virtual
async def test_a_retry_repeats_a_refused_compensation():
    """The run then ends with its first error."""
    async with cluster("work", "book1") as node:
        await node.start(desk, id="d")
        assert (await ask(node, "lend", "work", until="failed")).error.name == "CompensationFailed"
        assert (await retried(node, "failed")).error.name == "Broken"
    assert LEDGER == ["book", "book1"]


@virtual
async def test_a_compensation_that_waits_can_be_skipped():
    """Its update is withdrawn."""
    async with cluster("work") as node:
        await node.start(desk, "1h", id="d")
        await ask(node, "lend", "work")
        await node.skip("r", "undo/compute#0")
        await node.reaches("r", "failed")
        await asyncio.sleep(1)
        assert not (await node.show("d")).unread


@pytest.mark.long
@pytest.mark.parametrize("new_keys", [False, True])
@pytest.mark.parametrize("delay", ["0s", "5s"])
@virtual
async def test_a_retry_continues_an_interrupted_update(delay, new_keys):
    """It takes effect once, whether or not it was read before the termination."""
    async with cluster() as node:
        await node.start(desk, delay, id="d")
        await ask(node, "hold")
        await node.terminate("r")
        await node.retry("r", new_keys=new_keys)
        assert (await node.reaches("r", "completed", 20)).result == "['seat1']"
    assert LEDGER == ["seat"]


@virtual
async def test_a_retry_reads_a_result_again():
    """It neither retries the target nor cancels it a second time."""
    async with cluster() as node:
        await node.start(desk, id="d")
        assert (await ask(node, "cancel", "result", until="failed")).error.name == "Cancelled"
        assert (await retried(node, "failed")).error.message == "run r cancelled it"
        assert (await node.show("d")).generation == 0
        await node.retry("d")
        await node.signal("d", "end", "bye")
        assert "bye1" in (await retried(node)).result


@pytest.mark.long
@virtual
async def test_a_retry_repeats_no_completed_ask():
    """They stay through two retries."""
    async with cluster("work") as node:
        await node.start(desk, id="d")
        await ask(node, "signal", "update", "work", until="failed")
        await node.retry("r")
        await node.reaches("r", "failed", 20)
        assert (await retried(node)).result == "[None, 'seat1', 'work1']"
    assert LEDGER == ["hello", "seat", "work"]


# ------------------------------------------------------------------ fork
@pytest.mark.long
@virtual
async def test_a_fork_sends_no_copied_step_again():
    """It cannot start inside an update, but can inside the wait for a result."""
    async with cluster() as node:
        await node.start(desk, id="d")
        await ask(node, "signal", "update", "result")
        with pytest.raises(UsageError, match="the update of step `send#1` is in flight"):
            await node.fork("r", 4, new_id="f")
        await asyncio.sleep(11)
        await node.fork("r", 6, new_id="f")
        await node.signal("d", "end", "bye")
        assert "bye1" in (await node.reaches("f", "completed")).result
    assert LEDGER == ["hello", "seat", "bye"]


@pytest.mark.sampled
@pytest.mark.parametrize("verb", ["signal", "update", "cancel"])
@virtual
async def test_a_fork_leaves_the_children_of_its_source_alone(verb):
    """So does a fork of the fork."""
    async with cluster() as node:
        await ask(node, "child", verb, until="completed")
        for source, fork in ("r", "f"), ("f", "g"):
            await node.fork(source, 2, new_id=fork)
            assert (await node.reaches(fork, "failed")).error.name == "NotOwnChild"
