"""The deadlines and records of background tasks, and what `doctor` makes of them."""

import asyncio
import threading
from hashlib import sha256
from unittest.mock import AsyncMock, Mock

import pytest

from raftoral import BlockingNode, Flow, Interceptor, Registry, durable
from raftoral.codec import pack, unpack_trusted
from raftoral.errors import CodecFailed
from raftoral.runtime.base import background
from raftoral.runtime.cluster import seeds
from raftoral.runtime.cluster.guarded_codec import GuardedSealer
from raftoral.runtime.history import reporting
from raftoral.runtime.monitoring import background_tasks
from raftoral.runtime.monitoring.symptoms import Symptoms
from tests.waiting import until


class Tasks(background.Background):
    """Records on a clock that the test sets."""

    def __init__(self):
        self.now = 0
        super().__init__(lambda: self.now)

    def codes_at(self, now):
        """Return the codes of the warnings that a peer shows at a time."""
        self.now = now
        rows = unpack_trusted(pack(background_tasks.troubled_rows(self.reports())))
        return [each.code for each in background_tasks.task_warnings({1: Symptoms(tasks=rows)})]


@pytest.mark.parametrize("is_loop", [False, True])
def test_only_lasting_failures_are_reported(is_loop):
    """Until a success, or until a task has no more work. Another target of the same name does not hide them."""
    tasks = Tasks()
    record, namesake = (tasks.add(background.PURGE, "shop", is_loop=is_loop) for _ in range(2))
    record.failed("OSError")
    assert tasks.codes_at(30) == []
    record.failed("OSError")
    namesake.succeeded()
    assert tasks.codes_at(31) == ["background_failing"]
    assert tasks.codes_at(3600) == ["background_failing"] * is_loop
    record.succeeded()
    assert tasks.codes_at(3605) == []
    assert record.report().since_success_s == 5


def test_the_lag_grows_while_a_loop_reports_nothing():
    """So a loop that hangs anywhere is noticed. A row from the future does not delay that."""
    tasks = Tasks()
    tasks.add(background.OUTBOX, "shop", is_loop=True).set_lag(-1000)
    assert [tasks.codes_at(59), tasks.codes_at(60)] == [[], ["outbox_lagging"]]


@durable
def empty() -> Flow[None]:
    """Do nothing."""
    yield from ()


def test_an_interceptor_that_hangs_gets_the_next_run(monkeypatch):
    """Its record is in the metrics."""
    monkeypatch.setattr(reporting, "ENDED_TIMEOUT_S", 0.05)
    released, seen = threading.Event(), []

    class Hanging(Interceptor):
        def ended(self, history):
            seen.append(history.run_id)
            released.wait(600)

    registry = Registry(workflows=[empty], interceptors=[Hanging()])
    with BlockingNode(registry, data=":memory:", listen="127.0.0.1:0", groups=1) as node:
        for run_id in "ab":
            node.run(empty, id=run_id)
        until(lambda: len(seen) == 2)
        assert 'timestamp_seconds{target="Hanging",task="interceptor"} 0.0' in node.metrics()
        released.set()


def test_a_lookup_that_hangs_leaves_the_other_seeds(monkeypatch):
    """The seed is then dialled by its name."""
    monkeypatch.setattr(seeds, "LOOKUP_TIMEOUT_S", 0.01)
    monkeypatch.setattr(seeds, "resolve_all", lambda _seed: asyncio.Event().wait())
    transport, tasks = Mock(call=AsyncMock()), Tasks()
    join = ("localhost:1", "127.0.0.1:2")
    assert (*asyncio.run(seeds.Seeds(transport, Mock(join=join), tasks).query()),) == join
    assert [each[:3] for each in tasks.reports()] == [("dns", "localhost:1", "TimeoutError")]


def test_the_outcomes_of_a_codec_are_recorded():
    """Without its message, which may quote a value."""
    codec = Mock(
        encode=AsyncMock(side_effect=[OSError("secret"), b"x"]),
        digest=lambda data: sha256(data).digest(),
    )
    guard = Mock(wait_for_turn=AsyncMock(), watchdog=Mock(may_enter=bool))
    record = Tasks().add(background.CODEC, "Vault")
    sealer = GuardedSealer(codec, (), guard, record)
    with pytest.raises(CodecFailed):
        asyncio.run(sealer.seal(1))
    assert record.report()[2:5] == ("CodecFailed", 0, None)
    asyncio.run(sealer.seal(1))
    assert record.report()[2:5] == ("", 0, 0)
