"""What a run's end has done decides its retry: clean-up and closed children prevent it, lost attempts are resolved."""

from __future__ import annotations

import pytest

from raftoral import (
    RESULT,
    CallWorkflow,
    Compute,
    Parallel,
    Race,
    ReceiveSignal,
    Registry,
    Saga,
    Sleep,
    StartWorkflow,
    UsageError,
    WorkflowFailed,
    current_attempt,
    durable,
)
from raftoral.ids import RunId
from raftoral.machines import commands
from raftoral.machines.records import runs
from raftoral.testing import Takes, World

RUN = RunId("run")


class Service:
    """A world with one service. Calls that start with `bad` fail until the retry; `slow` ones take an hour."""

    def __init__(self, body, *others):
        flow = durable("main")(body)
        self.is_down, self.calls = True, []
        self.world = World(
            Registry(workflows=[flow, *others]), mocks={"call": self._call}, real=True
        )
        self.world.start(flow)

    def _call(self, name, *_):
        key = current_attempt().idempotency_key
        self.calls.append((name, key))
        if name.startswith("bad") and self.is_down:
            return Takes("1s", WorkflowFailed("Down", name))
        return Takes("1h" if name.startswith("slow") else "1s", key)

    def keys(self, name):
        """Return the idempotency key of each call with that name."""
        return [key for called, key in self.calls if called == name]

    def names(self):
        """Return the names of all calls, in order."""
        return [name for name, _ in self.calls]

    def ends(self):
        """Return the status at which the run comes to rest."""
        self.world.run()
        return self.world.status(RUN)

    def stop(self, how, after="10m"):
        """Cancel or terminate the run, and wait until it has ended."""
        self.world.at(after, lambda: self.world.propose(how(RUN, "")))
        self.world.run(until=lambda: not runs.find(self.world.reader, RUN).live)

    def retry(self, *, new_keys=False):
        """End the outage and retry the run."""
        self.is_down = False
        generation = runs.find(self.world.reader, RUN).generation
        self.world.propose(commands.RetryRun(RUN, generation, new_keys, thorough=True))
        return self

    def repeat_held(self):
        """Allow another attempt of the one step that is then held."""
        assert self.ends() == "running"
        [hold] = self.world.holds()
        self.world.resolve(RUN, hold.path, "again")
        return self


def call(name):
    """Return a step that calls the service."""
    return Compute(name, "call", name).raises("Down")


@durable
def sweep():
    """Clean up in a child."""
    yield from call("delete")


def guarded(work, cleanup):
    """Return a workflow body that has a `finally`."""

    def body():
        try:
            yield from work()
        finally:
            yield from cleanup()

    return body


def reraising():
    """Clean up in an `except`, with plain `yield`."""
    try:
        yield call("bad")
    except WorkflowFailed:
        yield call("delete")
        raise
    yield call("delete")


CLEANUPS = {
    "step": lambda: call("delete"),
    "group": lambda: Parallel("both", call("other"), call("delete")),
    "child": lambda: CallWorkflow("sweep", sweep),
}


@pytest.mark.sampled
@pytest.mark.parametrize(
    "body", [reraising, *(guarded(lambda: call("bad"), each) for each in CLEANUPS.values())]
)
def test_cleanup_after_a_failure_prevents_a_retry(body):
    """The repeated step could need what was deleted."""
    service = Service(body, sweep)
    assert service.ends() == "failed"
    with pytest.raises(UsageError, match="may have had an effect"):
        service.retry()
    assert [name for name in service.names() if name != "other"] == ["bad", "delete"]


@pytest.mark.parametrize("cleanup", CLEANUPS)
def test_cleanup_after_a_cancellation_prevents_a_retry(cleanup):
    """The clean-up may be a step, a group or a child."""
    service = Service(guarded(lambda: Sleep("1h"), CLEANUPS[cleanup]), sweep)
    service.stop(commands.Cancel)
    with pytest.raises(UsageError, match="may have had an effect"):
        service.retry()


def test_failed_cleanup_is_attempted_again_with_its_key():
    """Nothing before it is repeated, so it is the same work."""
    service = Service(guarded(lambda: Sleep("1h"), lambda: call("bad")))
    service.stop(commands.Cancel)
    assert service.retry().ends() == "cancelled"
    assert service.keys("bad") == ["run/0/bad"] * 2


@durable
def watch():
    """Wait for an hour."""
    yield from Sleep("1h")


@pytest.mark.parametrize("policy", ["cancel", "terminate"])
def test_a_child_that_the_end_closed_prevents_a_retry(policy):
    """The child stays closed."""

    def body():
        yield from StartWorkflow("closed", watch).on_close(policy)
        yield from call("bad")

    service = Service(body, watch)
    assert service.ends() == "failed"
    with pytest.raises(UsageError, match="has closed its child `closed`"):
        service.retry()
    assert service.world.status("run/0/closed") == {"cancel": "cancelled"}.get(policy, "terminated")


@pytest.mark.sampled
@pytest.mark.parametrize("new_keys", [False, True])
@pytest.mark.parametrize("was_paused", [False, True])
def test_a_loser_that_was_in_flight_at_terminate_is_compensated(new_keys, was_paused):
    """Its outcome is resolved with its first key. A pause before an earlier retry does not hide it."""

    def body():
        yield from ReceiveSignal("go")
        hold = call("slow").compensate("call", "free", RESULT)
        yield from Saga(Race("race", hold=hold, limit=Sleep("1m")))

    service = Service(body)
    if was_paused:
        service.world.propose(commands.Pause(RUN, ""))
        service.stop(commands.Terminate)
        service.retry()
    service.world.signal(RUN, "go")
    service.stop(commands.Terminate)
    assert service.retry(new_keys=new_keys).repeat_held().ends() == "completed"
    assert service.names() == ["slow", "slow", "free"]
    assert len({*service.keys("slow")}) == 1


def test_new_keys_spare_a_step_that_was_in_doubt_at_terminate():
    """Only its first key can lead to what it may have booked."""

    def body():
        hold = call("slow-hold").timeout("10m").retry(3, first="1h", longest="1h", only="Timeout")
        yield from Saga(hold.compensate("call", "free", RESULT))

    service = Service(body)
    service.stop(commands.Terminate, after="20m")
    assert service.names() == ["slow-hold"]
    service.retry(new_keys=True).world.run(until=lambda: len(service.keys("slow-hold")) == 2)
    first, second = service.keys("slow-hold")
    assert first == second


def test_new_keys_spare_only_the_step_that_may_have_been_in_flight():
    """The step that was waiting between two attempts gets a new key."""

    def body():
        yield from Parallel("both", call("slow"), call("bad").retry(3, first="1h", longest="1h"))

    service = Service(body)
    service.stop(commands.Terminate)
    assert service.retry(new_keys=True).repeat_held().ends() == "completed"
    assert [len({*service.keys(name)}) for name in ("slow", "bad")] == [1, 2]
