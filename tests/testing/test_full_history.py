"""A fan-out that fills its history can be continued."""

from collections import Counter

import pytest

from raftoral import Compute, Flow, ForEach, Registry, WorkflowFailed, activity, durable
from raftoral.ids import RunId
from raftoral.machines import commands
from raftoral.replay import history, pending_events
from raftoral.testing.world import World


@pytest.mark.long
@pytest.mark.parametrize(("items", "retries"), [(40, 1), (70, 2), (100, None)])
def test_each_retry_doubles_a_full_history(monkeypatch, items, retries):
    """No finished step is repeated, and the history grows to four times its limit at most."""
    for module in (history, pending_events):
        monkeypatch.setattr(module, "HISTORY_EVENTS_MAX", 45)
    done = Counter()

    @activity("work")
    async def work(item: int, step: str) -> None:
        done[item, step] += 1

    def both(item):
        yield from Compute("read", work, item, "read")
        yield from Compute("write", work, item, "write")

    @durable
    def load() -> Flow[int]:
        return len((yield from ForEach("rows", range(items), both, limit=3)))

    world = World(Registry(workflows=[load], activities=[work]), real=True)
    world.start("load")
    for generation in range(retries or 2):
        world.run()
        with pytest.raises(WorkflowFailed, match="HistoryTooLong") as failed:
            world.result()
        assert "StopIteration" not in failed.value.traceback
        assert "During handling" not in failed.value.traceback
        for interrupted in world.holds():
            world.resolve("run", interrupted.path, "fail")
        world.propose(commands.RetryRun(RunId("run"), generation, thorough=True))
        world.crash()
    world.run()
    assert history.capacity_of(world.events()) == 2 ** (retries or 2)
    if retries is None:
        assert world.status("run") == "failed"
    else:
        assert world.result() == items
        assert len(done) == 2 * items
        assert sum(done.values()) <= 2 * items + 3 * retries  # Those in flight were cancelled.
