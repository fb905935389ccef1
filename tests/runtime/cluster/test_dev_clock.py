"""A developer advances the clock of a single node."""

import asyncio

import pytest

from raftoral import CallWorkflow, Flow, Node, Registry, Sleep, durable, errors
from raftoral.cli import main as cli
from raftoral.ids import MANAGEMENT
from raftoral.machines import commands
from raftoral.machines.cluster import dev_clock
from raftoral.values import instant_of
from tests.runtime.cluster.group_times import codes, flaky, limited, slow, waits
from tests.runtime.virtual_node import virtual_node
from tests.virtual import run

DAY = 86_400_000


@durable
def daily(days: int) -> Flow[int]:
    """Sleep for one day at a time."""
    for _ in range(days):
        yield from Sleep("1d")
    return days


@durable
def parent() -> Flow[int]:
    """Wait for a child."""
    return (yield from CallWorkflow("child", daily, 2))


REGISTRY = Registry(workflows=[waits, daily, parent], activities=[slow, flaky, limited])


def on_node(check, dev=True):
    """Run ``check`` with a node in virtual time."""

    async def main():
        async with virtual_node(REGISTRY, dev=dev) as node:
            await check(node)

    run(main())


@pytest.mark.sampled
@pytest.mark.parametrize("evicted", [False, True])
def test_every_kind_of_timer_can_be_skipped(evicted):
    """Even directly after the start. The code sees the advanced time."""
    kinds = {"sleep": "sleep", "until": "sleep", "signal": "timeout", "retry": "retry"}
    kinds |= {"callback": "timeout", "beat": "heartbeat timeout"}

    async def check(node):
        if evicted:
            node.engine.executors[1].cached_runs_max = 0
        for wait, kind in kinds.items():
            await node.start(waits, wait, id=wait)
            view = await node.advance_clock(to=wait)
            assert [(each.id, each.kind) for each in view.due] == [(wait, kind)]
            assert 0 <= (await node.show(wait)).result - view.due[0].at < 100
            assert abs(view.clock.now - view.clock.offset_ms - node.clock.wall()) < 5

    on_node(check)


@pytest.mark.long
def test_an_advance_lists_all_that_becomes_due():
    """A dry run changes nothing, and a parent's timers include those of its children."""

    async def check(node):
        await node.start(parent, id="p")
        await node.start(waits, "sleep", id="other")
        await node.start(waits, "sleep", id="paused")
        await node.pause("paused")
        await node.put_schedule("nightly", "daily", [0], when="@daily")
        planned = await node.advance_clock(to="p", dry_run=True)
        assert [each.id for each in planned.due] == ["other", "nightly", "p/0/child"]
        assert planned.clock.offset_ms == 0
        assert (await node.advance_clock(to="p")).due == planned.due
        assert (await node.show("p")).status == "running"
        assert (await node.schedule("nightly")).fired == 1
        await node.advance_clock(to="p")
        assert (await node.show("p")).result == 2
        await node.advance_clock("400d")
        triggered = await node.trigger_schedule("nightly", at=instant_of(node.clock.wall()))
        assert (await node.wait(triggered, 1)).status == "completed"

    on_node(check)


def test_tokens_retention_and_health_keep_the_real_time():
    """A year ahead is no wrong clock."""

    async def check(node):
        await node.run(daily, 0, id="ended")
        await node.create_token("read", name="before", expires="1d")
        await node.advance_clock("365d")
        await node.create_token("read", name="after", expires="20s")
        await asyncio.sleep(25)
        assert [each.state for each in await node.tokens()] == ["valid", "expired"]
        assert (await node.show("ended")).status == "completed"
        assert await codes(node) == []
        assert await node.set_time_back() == 0

    on_node(check)


def test_a_repeated_request_advances_once():
    """Also as a duplicate in the log."""

    async def check(node):
        await node.start(daily, 3, id="r")
        first = await node.advance_clock(to="r", request="a")
        await node.engine.services.routing.propose(
            MANAGEMENT, commands.AdvanceClock(DAY, "r", "a").encode()
        )
        again = await node.advance_clock(to="r", request="a")
        assert first.by_ms == again.by_ms == again.clock.offset_ms
        with pytest.raises(errors.InvalidInput, match="another advance"):
            await node.advance_clock("1d", request="a")

    on_node(check)


def test_a_refused_advance_changes_nothing():
    """Each refusal names its cause."""

    async def check(node):
        async def refused(match, *by, **options):
            with pytest.raises(errors.RaftoralError, match=match):
                await node.advance_clock(*by, **options)
            assert (await node.show_clock()).offset_ms == 0

        await node.run(daily, 0, id="ended")
        await refused("either")
        await refused("either", "0s")
        await refused("either", "1d", to="ended")
        await refused("100 years", "40000d")
        await refused("which is completed", to="ended")
        await refused("nobody", to="nobody")
        await node.start(waits, "deadline", id="busy")
        await refused("step slow of run busy", "1d")
        second = commands.AddNode("nonce", "second", "127.0.0.1:7401", "").encode()
        await node.engine.services.routing.propose(MANAGEMENT, second)
        await refused("this cluster has 2", "1d")

    on_node(check)


def test_only_development_mode_has_an_offset():
    """A node also stops for an advance that it finds only in its log, as after a crash."""

    async def check(node):
        with pytest.raises(errors.UsageError, match="only a development node"):
            await node.advance_clock("1d")
        assert not dev_clock.offset(node.engine.services.routing.topology)
        command = commands.AdvanceClock(DAY, "", "a").encode()
        node.engine.host.submit(MANAGEMENT, command, 1, lambda _result: None)
        assert "opens only under `raftoral dev`" in str(await node.engine.failed)

    on_node(check, dev=False)


@pytest.mark.release
def test_the_offset_stays_with_the_data(tmp_path, capsys):
    """It survives a restart and a restore, commands and pages count with it, and no node can join."""
    import httpx

    def node_of(folder, **options):
        return Node(REGISTRY, data=tmp_path / folder, listen="127.0.0.1:0", **options)

    async def output(*words):
        assert await asyncio.to_thread(cli, [*map(str, words)]) == 0
        return capsys.readouterr().out

    async def main():
        async with node_of("a", dev=True, http="127.0.0.1:0") as node:
            await node.start(daily, 2, id="r")
            url = "--node", node.url
            assert "30d ahead" in await output("advance-clock", "30d", *url)
            assert "continues in 23h59m" in await output("show", "r", *url)
            assert "daily" not in await output("list", "--since", "1d", *url)
            async with httpx.AsyncClient(trust_env=False, timeout=60) as http:
                page = (await http.get(f"{node.url}/runs/r")).text
            for text in ("30d ahead", "Skip to the next timer", "continues in 23h59m"):
                assert text in page
            with pytest.raises(errors.UsageError, match="no node can join"):
                async with node_of("b", join=[(await node.nodes())[0].address]):
                    pass
            await output("backup", tmp_path / "backup", *url)
        await output("restore", tmp_path / "backup", "--data", tmp_path / "restored")
        for folder in ("a", "restored"):
            with pytest.raises(errors.UsageError, match="advanced by 30d"):
                async with node_of(folder):
                    pass
            async with node_of(folder, dev=True) as node:
                await node.reopen()
                assert (await node.show_clock()).offset_ms == 30 * DAY
                assert (await node.advance_clock(to="r")).by_ms < DAY
                assert (await node.wait("r", 20)).result == 2

    asyncio.run(main())
