"""What `show`, `workers`, `doctor`, `attention` and the metrics say of remote steps."""

import asyncio
import re
from dataclasses import astuple

import pytest

from raftoral import InvalidInput, Queue
from raftoral.cli.runs.inspecting import _attempt_line
from raftoral.interface.explanations import why
from raftoral.replay.display.notation import PYTHON
from raftoral.runtime.monitoring import workers
from tests.runtime.remote.rig import app, cluster, in_virtual_time
from tests.runtime.remote.visibility import clients


async def shown(site, run_id):
    """Return where a run's step is, on which all nodes must agree."""
    await asyncio.sleep(0.3)
    views = [await each.show(run_id) for each in clients(site)]
    (line,) = {_attempt_line(each.attempts[0], PYTHON).rpartition(" for ")[0] for each in views}
    return line.removeprefix("work: attempt 1, ").removesuffix(", pending")


async def metric(site):
    """Return the sum of the metric, which every node must export."""
    await asyncio.sleep(0.3)
    pages = [await each.metrics() for each in clients(site)]
    return sum(float(re.search(r'remote_steps\{activity="work"\} (.*)', each)[1]) for each in pages)


@in_virtual_time
async def test_every_node_shows_which_worker_has_a_step_or_why_none_does(tmp_path):
    """The list of workers adds up the owners' steps."""
    async with cluster(tmp_path, 2) as site:
        await site.offer(site.work("w"))
        for run_id in "abcdef":
            await site.client.start("one", "work", [60], id=run_id)
        assert await shown(site, "a") == "waiting for a worker (none connected)"
        worker = await site.worker(site.work("w"), slots=2)
        name = worker.taker.name
        assert sorted([await shown(site, each) for each in "abcdef"]) == [
            *[f"running on {name}"] * 2,
            *["waiting for a worker (all 2 slots busy)"] * 4,
        ]
        assert astuple(await site.client.workers()) == (
            [("work", [name], [], 2, 2, 4, True)],
            [(name, 0, "ready", 2, 2)],
            [],
        )
        assert await metric(site) == 6
        worker.kill()
        await asyncio.sleep(4)
        waiting = max({*"abcdef"} - {each[0] for each in site.started})
        assert await shown(site, waiting) == "waiting for a worker (none responding)"
        await site.stop(1)
        view = await site.client.workers()
        assert (view.activities[0].slots, view.takers[0].state, view.silent_nodes) == (
            0,
            "not responding",
            [2],
        )


@in_virtual_time
async def test_a_node_is_listed_as_a_taker(tmp_path):
    """With ``remote=True``, it takes its own steps too."""
    async with cluster(tmp_path, 1, lambda site, _: app(site.work("n", remote=True))) as site:
        assert astuple(await site.client.workers()) == ([("work", [], [1], 0, 0, 0, False)], [], [])
        await site.start_work("r", 5)
        assert await shown(site, "r") == "running on node 1 (pod-0)"


def test_workers_of_one_name_are_counted_apart():
    """Each has a session with both owners."""
    pools = [[{"work": 4}, [["gpu", 0, "ready", 4, 1]] * 2]]
    assert [each.running for each, _ in workers._merge_sessions([pools, pools])] == [2, 2]


@pytest.mark.long
@in_virtual_time
async def test_the_metric_counts_waiting_and_running_steps_but_not_those_in_a_queue(tmp_path):
    """So it scales a pool up from zero, and not down while that is busy."""
    async with cluster(tmp_path) as site:
        work = site.work("w", queue=Queue("q", concurrency=3))
        await site.offer(work)
        assert await metric(site) == 0
        for run_id in "abcde":
            await site.client.start("one", "work", [3], id=run_id)
        assert await metric(site) == 3
        assert await shown(site, "a") == "waiting for a worker (none connected)"
        assert await shown(site, "e") == "waiting in queue q"
        await site.worker(work, slots=8)
        assert (await metric(site), len(site.running)) == (3, 3)
        await asyncio.sleep(8)
        assert await metric(site) == 0


@pytest.mark.long
@in_virtual_time
async def test_doctor_and_attention_name_an_activity_without_a_worker_after_a_minute(tmp_path):
    """On every node, until a worker connects. A busy worker causes no warning."""

    async def warnings():
        views = [await read() for each in clients(site) for read in (each.status, each.attention)]
        return [each.text for view in views for each in view.warnings if each.code == "no_worker"]

    async with cluster(tmp_path, 2) as site:
        await site.offer(site.work("w"), site.work("w", "unused"))
        for run_id in "abc":
            await site.client.start("one", "work", [300], id=run_id)
        await asyncio.sleep(55)
        assert await warnings() == []
        await asyncio.sleep(10)
        assert (
            await warnings()
            == ["work has had no worker for over a minute, and 3 steps are waiting"] * 4
        )
        assert any(one.evicted for each in site.engines.values() for one in each.executors.values())
        assert await shown(site, "a") == "waiting for a worker (none connected)"
        await site.worker(site.work("w"), slots=1)
        await asyncio.sleep(65)
        assert await warnings() == []


@in_virtual_time
async def test_a_forgotten_activity_parks_its_runs_until_a_worker_has_it_again(tmp_path):
    """It cannot be forgotten while a worker has it."""
    async with cluster(tmp_path) as site:
        await site.offer(site.work("w"))
        await site.client.start("one", "work", [], id="r")
        await asyncio.sleep(1)
        await site.client.forget_activity("work")
        assert (await site.client.wait("r", or_parked=True)).status == "parked"
        assert (await site.client.workers()).activities == []
        worker = await site.worker(site.work("w"))
        assert (await site.client.wait("r")).result == "w"
        with pytest.raises(InvalidInput, match=f"worker {worker.taker.name} still has"):
            await site.client.forget_activity("work")


@in_virtual_time
async def test_a_run_that_lacks_an_activity_mentions_workers(tmp_path):
    """A call by name does not say where its activity belongs."""
    async with cluster(tmp_path) as site:
        await site.client.start("one", "work", [0], id="r")
        assert "A worker can provide" in why(await site.client.reaches("r", "parked"), 0).then
