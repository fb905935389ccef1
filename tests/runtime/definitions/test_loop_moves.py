"""`migrate --as-new`: when a looping run moves, what it keeps, and what refuses a move."""

import pytest

from raftoral import RunConflict, WorkflowFailed
from raftoral.testing.histories import find_divergence
from tests.advice.following import follow_on
from tests.harness.runs.generator import WITH_LOOPS, generate
from tests.harness.runs.places import PLACES
from tests.runtime.definitions.loop_moves import looping, move
from tests.runtime.definitions.rollouts import GO, NOTE, Shop
from tests.runtime.executors import run


@pytest.mark.long
@run
async def test_an_idle_run_moves_there_and_back_with_its_timer(tmp_path):
    """Each generation names its version, and replays."""
    async with Shop(tmp_path) as shop:
        code, node = await looping(shop), shop.node()
        await node.signal("r", "do", "a")
        due = (await shop.view()).standing[0].due
        assert ((await move(shop, dry_run=True)).when, (await shop.view()).version) == ("now", 1)
        with pytest.raises(RunConflict, match="can move with `--as-new`"):
            await node.migrate("r", 2)
        assert (await move(shop)).when == "now"
        with pytest.raises(RunConflict, match="versions activate flow@1") as refused:
            await move(shop, 1)
        await follow_on(
            str(refused.value),
            "runtime/execution/replays/continuations.py: versions activate VALUE@VALUE",
            node=node,
        )
        await node.pause("r")
        assert (await move(shop, 1)).when == "now"
        view = await shop.view()
        assert (view.status, view.version, view.standing[0].due) == ("paused", 1, due)
        for generation, version in enumerate((1, 2, 1)):
            history = await node.history("r", generation=generation)
            assert history.version == version
            assert find_divergence(history, code.workflows["flow", 2]) is None


@pytest.mark.long
@pytest.mark.parametrize(
    ("parts", "signal", "reason"),
    [
        ({}, "slow", "in the middle of an iteration"),
        ({"span": 'f"{run_version()}d"'}, "", "a timer has started"),
        ({"end": "yield from Now()\nyield from ContinueAsNew(order)"}, "", "takes a step between"),
    ],
)
@run
async def test_any_other_run_moves_after_its_iteration(tmp_path, parts, signal, reason):
    """The mark interrupts no attempt."""
    async with Shop(tmp_path) as shop:
        await looping(shop, **parts)
        if signal:
            await shop.node().signal("r", "do", signal)
            await shop.view()
        assert reason in (await move(shop)).reason
        assert (await shop.view()).must_continue
        await shop.node().signal("r", "do", "a")
        view = await shop.view(after=25)
        assert (view.version, view.generation, view.must_continue) == (2, 1, False)
        assert shop.names() == [*filter(None, [signal, "a"])]


KID = 'yield from StartWorkflow("kid", child, order).on_close("cancel")'


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("parts", "reason"),
    [
        ({"end": "return"}, "would end it"),
        ({"before": "assert run_version() < 2"}, "parked at once"),
        ({"before": KID}, "its child r/0/kid is held"),
    ],
)
@run
async def test_a_refused_move_changes_nothing(tmp_path, parts, reason):
    """The run is not marked either."""
    async with Shop(tmp_path) as shop:
        shop.errors["child"] = KeyError()
        await looping(shop, **parts)
        with pytest.raises(RunConflict, match=reason):
            await move(shop)
        view = await shop.view()
        assert (view.status, view.generation, view.must_continue) == ("running", 0, False)


@run
async def test_a_dry_run_names_what_the_move_ends(tmp_path):
    """A removed field refuses nothing."""
    before = f'{KID}\nyield from Callback("c", int)\nyield from Update("u", int).later()'
    async with Shop(tmp_path) as shop:
        await looping(
            shop,
            (NOTE, '__removed_fields__ = ("note",)'),
            before=before,
            end="yield from ContinueAsNew(order)",
        )
        await shop.node().update("r", "u", 1, id="u1", wait="accepted")
        await shop.view()
        view = await move(shop, dry_run=True)
        assert (view.children, view.callbacks, view.open_updates) == (
            ["r/0/kid"],
            ["c"],
            ["u (u1)"],
        )
        assert not (await shop.view()).must_continue


@pytest.mark.long
@pytest.mark.parametrize("successor", ["retry", "signal", "start"])
@run
async def test_a_migrated_generation_keeps_its_version(tmp_path, successor):
    """Whatever starts the next one."""
    body = GO + 'yield from Compute("a", work, "a")'
    async with Shop(tmp_path) as shop:
        await shop.roll_out(shop.release(body))
        await shop.order()
        await shop.roll_out(shop.release(body, version=2))
        await (node := shop.node()).migrate("r", 2)
        shop.errors = {} if successor == "signal" else {"a": WorkflowFailed("No")}
        await shop.go()
        if successor == "retry":
            await node.retry("r")
        elif successor == "signal":
            await node.signal("r", "go", start="flow", input=[{"id": 1}], version=1)
        else:
            await node.start_run("flow", [{"id": 1}], id="r", policy="retry_failed", version=1)
        assert (await shop.view()).generation == 1
        assert (await node.history("r", generation=0)).version == 2


@pytest.mark.release
def test_random_moves_keep_the_laws_in_a_cluster():
    """The stories are those of `tests.harness.runs.loops`."""
    for seed in range(WITH_LOOPS, WITH_LOOPS + 2):
        assert PLACES["cluster"](generate(seed)).violations == [], seed


@pytest.mark.parametrize(("days", "when"), [(30, "now"), (28, "next")])
@run
async def test_an_edited_date_does_not_replace_a_timer(tmp_path, caplog, days, when):
    """The release check warns of it."""
    body = """
    while not (yield from HistoryIsLong()):
        yield from SleepUntil(datetime(2040, 1, {}, microsecond=7, tzinfo=UTC))
    yield from ContinueAsNew(order)
    """
    async with Shop(tmp_path) as shop:
        await shop.roll_out(shop.release(body.format(30)))
        due = (await shop.order()).standing[0].due
        await shop.roll_out(shop.release(body.format(days), version=2))
        assert ("another date" in caplog.text) == (when == "next")
        assert (await move(shop)).when == when
        assert (await shop.view()).standing[0].due == due
