"""Rollbacks of fields and time limits where they meet other features, and runs that were broken before a release."""

import asyncio

import pytest

from raftoral import Registry, RunConflict, WorkflowFailed
from raftoral.machines.records import runs
from raftoral.owner import capacity
from raftoral.registry import accepted
from raftoral.replay import history as h
from raftoral.security.keys import create_ring
from raftoral.testing.histories import find_divergence
from tests.runtime.definitions.rollouts import GO, NOTE, Shop
from tests.runtime.executors import run

REMOVED = '__removed_fields__ = ("note",)'
WORK = 'yield from Compute("{0}", work, "{0}", order)\n'.format


@pytest.mark.long
@pytest.mark.parametrize("encrypted", [False, True])
@run
async def test_a_retry_after_a_rollback_repeats_no_step(tmp_path, caplog, encrypted):
    """The run parks until the field returns, and its history replays on both releases."""
    create_ring(tmp_path / "keys")
    async with Shop(tmp_path, encryption=str(tmp_path / "keys") if encrypted else None) as shop:
        body = WORK("a") + WORK("b") + WORK("c") + GO
        old, new = shop.release(body), shop.release(body, NOTE)
        await shop.roll_out(old, new)
        shop.errors["c"] = WorkflowFailed("No")
        assert (await shop.order(note="gift")).status == "failed"
        await shop.roll_out(old)
        shop.errors.clear()
        await shop.node().retry("r")
        assert (await shop.view(after=30)).status == "parked"
        assert "run r is parked" in caplog.text
        await shop.roll_out(old)
        assert ((await shop.view()).status, shop.names()) == ("parked", ["a", "b", "c"])
        await shop.roll_out(new)
        assert (await shop.view()).missing_fields == []
        assert (await shop.go()).status == "completed"
        assert shop.names() == ["a", "b", "c", "c"]
        for each in (old, new):
            assert (
                find_divergence(await shop.node().history("r"), each.workflows["flow", 1]) is None
            )


@pytest.mark.long
@run
async def test_messages_asks_and_children_continue_without_a_removed_field(tmp_path):
    """Among them is a signal that is still unread at the removal."""
    body = """
    kid = yield from StartWorkflow("kid", child, order)
    yield from RunRef(kid).update("swap", order, returns=Order)
    yield from ReceiveSignal("go")
    later = yield from ReceiveSignal("more", Order)
    return later.id + (yield from RunRef(kid).result(Order)).id
    """
    async with Shop(tmp_path) as shop:
        old = shop.release(body)
        await shop.roll_out(old, shop.release(body, NOTE))
        assert "go" in (await shop.order(note="gift")).waiting_for
        await shop.node().signal("r", "more", {"id": 5, "note": "late"})
        await shop.roll_out(shop.release(body, REMOVED))
        assert ((await shop.go()).result, shop.names()) == (6, ["child"])


@pytest.mark.long
@pytest.mark.parametrize("mark", ["", ".allow_changed_arguments()"])
@run
async def test_a_field_that_is_left_out_changes_no_held_call(tmp_path, mark):
    """The run parks, and a held run is checked although it is parked."""
    async with Shop(tmp_path) as shop:
        body = WORK("a").strip() + mark
        old, new = shop.release(body), shop.release(body, NOTE)
        await shop.roll_out(old, new)
        shop.errors["a"] = KeyError()
        assert (await shop.order(note="gift")).held
        await shop.roll_out(old)
        assert "lacks the stored field `Order.note`" in (await shop.view()).reason
        assert "run r would not" in await shop.restart(
            shop.release(WORK("a") + "pass", "" if mark else REMOVED)
        )
        await shop.roll_out(new)
        shop.errors.clear()
        await shop.node().resolve("r", "a", "again")
        assert (await shop.view()).status == "completed"
        assert shop.calls[0] == shop.calls[1]


@pytest.mark.long
@run
async def test_a_run_parks_if_no_member_has_its_field(tmp_path):
    """The other members have no code at all."""
    async with Shop(tmp_path) as shop:
        old = shop.release(GO + WORK("a"))
        await shop.roll_out(old, shop.release(GO + WORK("a"), NOTE))
        await shop.add(1, 2, registry=Registry())
        await shop.order(note="gift")
        await shop.roll_out(old)
        assert ((await shop.go()).status, shop.names()) == ("parked", [])
        await shop.roll_out(shop.release(GO + WORK("a"), NOTE))
        assert (await shop.view()).status == "completed"


@run
async def test_digests_leave_the_size_of_a_history_as_it_was(tmp_path):
    """So a history that fitted its limit without them still fits."""
    async with Shop(tmp_path) as shop:
        await shop.roll_out(shop.release(WORK("a") + GO))
        await shop.order()
        first, end = (await shop.node().history("r")).events
        assert h.decode(end).fields
        record = runs.find(shop.engines[0].services.routing.state(1), "r")
        assert record.size == len(first + h.encode(h.decode(end)._replace(fields=b"")))


LIMITED = {
    "signal": ('if (yield from ReceiveSignal("paid", int){}) is None:', '.timeout("30s")'),
    "step": (
        'try:\n    yield from Compute("a", work, "a"){}\nexcept WorkflowFailed:',
        '.deadline("30s")',
    ),
    "callback": (
        'try:\n    yield from (yield from Callback("c", int){}).wait()\nexcept WorkflowFailed:',
        '.timeout("30s")',
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("has_fired", [False, True])
@pytest.mark.parametrize("kind", LIMITED)
@run
async def test_code_without_a_time_limit_never_sees_it_expire(tmp_path, kind, has_fired):
    """The run waits or parks, and takes the path of the limit when that code returns."""
    wait, limit = LIMITED[kind]
    async with Shop(tmp_path) as shop:
        old, new = (
            shop.release(f"{wait.format(each)}\n    {GO}    return 'late'") for each in ("", limit)
        )
        shop.errors["a"] = ConnectionRefusedError()
        await shop.roll_out(old, new)
        await shop.order()
        await asyncio.sleep(35 * has_fired)
        await shop.roll_out(old)
        view = await shop.view(after=35)
        if has_fired or kind == "callback":
            assert (view.status, "; restore the" in view.reason) == ("parked", True)
        else:
            assert (view.status, "go" in view.waiting_for) == ("running", False)
        await shop.roll_out(new)
        assert (await shop.go()).result == "late"


@pytest.mark.long
@run
async def test_a_rollback_drops_no_step_whose_attempts_are_outside_the_history(
    tmp_path, monkeypatch
):
    """The check refuses such an edit, and a rollback is not checked."""
    monkeypatch.setattr(capacity, "FAILURE_EVENTS_MAX", 0)
    async with Shop(tmp_path) as shop:
        old = shop.release(WORK("a"))
        await shop.roll_out(old, shop.release(WORK("b")))
        shop.errors["b"] = ConnectionRefusedError()
        await shop.order()
        await shop.roll_out(old)
        assert ((await shop.view()).status, {*shop.names()}) == ("parked", {"b"})


def failing_for(*ids):
    """Return code that fails at once for these orders."""
    return f"if order.id in {ids}:\n    raise WorkflowFailed('No')\n{GO}"


@pytest.mark.long
@run
async def test_a_queued_run_blocks_a_release_only_if_it_was_healthy(tmp_path, caplog):
    """Its owner has recorded which it is."""
    async with Shop(tmp_path) as shop:
        await shop.roll_out(shop.release(failing_for(2)))
        for number in (1, 2, 3):
            await shop.node().start_run("flow", [{"id": number}], id=f"r{number}", queue="q")
        await asyncio.sleep(2)
        refusal = await shop.restart(shop.release(failing_for(2, 3)))
        assert ("run r2" in refusal, "run r3" in refusal) == (False, True)
        await shop.roll_out(shop.release(failing_for(2, 4)))
        assert "in 1 run of flow (r2), the code fails or parks at once" in caplog.text
        await shop.go("r1")
        assert (await shop.view("r2")).status == "failed"


@pytest.mark.long
@run
async def test_a_run_that_may_have_been_failing_at_a_crash_is_listed_and_parks(tmp_path, caplog):
    """After a planned stop, the same run refuses the release."""
    async with Shop(tmp_path) as shop:
        first, failing = shop.release(failing_for()), shop.release(failing_for(1))
        await shop.roll_out(first)
        await shop.order("planned")
        assert "would fail at once" in await shop.restart(failing)
        await shop.roll_out(first)
        await shop.go("planned")
        await shop.order()
        await shop.stop(0)
        await shop.roll_out(failing, failing)
        assert "the check skips 1 run of flow (r): this code would fail" in caplog.text
        assert "or `cancel` it" in (await shop.view()).reason
        await shop.node().cancel("r")
        assert (await shop.view()).ended


@pytest.mark.long
@run
async def test_a_run_that_a_rollback_has_parked_blocks_no_hotfix(tmp_path, caplog):
    """It continues when its version returns."""
    async with Shop(tmp_path) as shop:
        old, new = shop.release(GO), shop.release(GO, version=2)
        await shop.roll_out(old, new)
        await shop.order()
        await shop.roll_out(old, shop.release(GO + "pass"))
        assert "the check skips 1 run of flow (r): no node can continue it" in caplog.text
        await shop.roll_out(new)
        assert (await shop.go()).status == "completed"


@pytest.mark.long
@run
async def test_a_late_update_says_what_the_run_waits_for(tmp_path):
    """It stays in the mailbox."""
    async with Shop(tmp_path) as shop:
        await shop.roll_out(shop.release(f'yield from Update("pay", int)\n{GO}'))
        await shop.order()
        await shop.node().update("r", "pay", 1)
        with pytest.raises(
            TimeoutError, match="the run is not waiting for `pay`; it waits for `go`"
        ):
            await shop.node().update("r", "pay", 1, timeout=1)


@pytest.mark.long
@pytest.mark.parametrize("edit", ["", "order.id += 0\n"])
@run
async def test_a_step_without_a_field_is_compensated_without_it(tmp_path, edit):
    """The other steps of the newer release get the value back."""
    step = '    yield from Compute(None, work, "do", order).compensate(work, "undo", order)\n'
    body = f"def saga():\n{f'{step}    {GO}' * 3}yield from Saga(saga())\n"
    async with Shop(tmp_path) as shop:
        await shop.roll_out(shop.release(body, NOTE))
        await shop.order(note="gift")
        for release in shop.release(body, REMOVED), shop.release(edit + body, NOTE):
            await shop.roll_out(release)
            await shop.go()
        await shop.node().cancel("r")
        assert (await shop.view()).status == "cancelled"
        assert [each[1] for each in shop.calls] == ["gift", None, "gift", "gift", "", "gift"]
        assert find_divergence(await shop.node().history("r"), release.workflows["flow", 1]) is None


@pytest.mark.sampled
@pytest.mark.parametrize("way_out", [NOTE, REMOVED, "terminate"])
@run
async def test_no_generation_loses_a_field_that_was_not_removed(tmp_path, way_out):
    """The run parks before its next step. One that holds the default continues."""
    body = f"{GO}{WORK('a')}yield from ContinueAsNew(order)\n"
    async with Shop(tmp_path) as shop:
        old = shop.release(body)
        await shop.roll_out(old, shop.release(body, NOTE))
        await shop.order(note="gift")
        await shop.order("plain")
        await shop.roll_out(old)
        assert (await shop.go("plain")).generation == 1
        assert "lacks the stored field `Order.note`" in (await shop.go()).reason
        await shop.roll_out(shop.release(body + "pass"))
        await shop.node().resume("r")
        assert (await shop.view()).status == "parked"
        if way_out == "terminate":
            await shop.node().terminate("r")
            assert (await shop.view()).status == "terminated"
            return
        await shop.roll_out(shop.release(body, way_out))
        assert (await shop.go()).generation == 2
        assert [each[1] for each in shop.calls] == [
            None,
            *["gift" if way_out == NOTE else None] * 2,
        ]


@pytest.mark.long
@pytest.mark.parametrize(("field", "encrypted"), [("", True), (REMOVED, False)])
@run
async def test_a_request_that_is_repeated_without_a_field_is_a_duplicate(
    tmp_path, field, encrypted
):
    """Another value, another name and the policy ``reject`` still conflict."""
    body = (
        f'yield from Update("u", Order, lambda other: other.id)\n{GO}yield from Update("v", Order)'
    )
    create_ring(tmp_path / "keys")
    async with Shop(tmp_path, encryption=str(tmp_path / "keys") if encrypted else None) as shop:
        await shop.roll_out(shop.release(body, NOTE))
        await shop.order(note="gift")
        assert await shop.node().update("r", "u", {"id": 5, "note": "x"}, id="u1") == 5
        await shop.roll_out(release := shop.release(body, field))
        node, order = shop.node(), release.workflows["flow", 1].function.__globals__["Order"]
        await node.start_run("flow", [order(1)], id="r")
        assert await node.update("r", "u", order(5), id="u1") == 5
        for request in (
            node.start_run("flow", [order(2)], id="r"),
            node.start_run("flow", [order(1)], id="r", policy="reject"),
            node.update("r", "u", order(6), id="u1"),
            node.update("r", "v", order(5), id="u1"),
        ):
            with pytest.raises(RunConflict):
                await request


@pytest.mark.long
@run
async def test_the_first_node_on_another_python_checks_unchanged_code(tmp_path, monkeypatch):
    """The way back is not checked."""
    async with Shop(tmp_path) as shop:
        release = shop.release('yield from Compute("a", work, "a", sum([0.5]))\n' + GO)
        await shop.roll_out(release)
        await shop.order()
        with monkeypatch.context() as newer:
            newer.setattr(accepted, "PYTHON", "Python 3.99")
            newer.setitem(release.workflows["flow", 1].function.__globals__, "sum", len)
            assert "flow has not run on Python 3.99 before" in await shop.restart(release)
        await shop.roll_out(release)
        assert (await shop.go()).status == "completed"
