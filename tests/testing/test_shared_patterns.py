"""The cart and the pool with many users: through cancellations, retries and new generations."""

from __future__ import annotations

from functools import partial
from itertools import count
from random import Random

import pytest

from raftoral import current_attempt
from raftoral.machines import commands
from raftoral.registry.definition import rwf_definition
from raftoral.replay.history import ActivityEnded, CellSet, UpdateAnswered
from raftoral.testing import Takes, World
from raftoral.values.tagged import flatten
from tests.testing.patterns import compiled, in_python

pytestmark = [
    pytest.mark.parametrize("language", ["python", "rwf"]),
    pytest.mark.usefixtures("strict"),
]


@pytest.fixture
def short_histories(monkeypatch):
    """Make a history long after a few messages."""
    monkeypatch.setattr("raftoral.owner.capacity.is_long", lambda length, *_: length > 40)


def world_of(name, language, mocks):
    """Return a world with a pattern in one language."""
    if language == "python":
        return World(in_python(name), mocks=mocks, real=True)
    return World(definitions=[*map(rwf_definition, compiled(name).units)], mocks=mocks)


class Lab:
    """A pool whose activity checks that its job holds its seat, from the start of an attempt to its end."""

    def __init__(self, language):
        self.world = world_of("27_pool", language, {"lab.measure": self.measure})
        self.repeated_as = {}
        self.world.settled = self.on_settled
        self.held, self.working, self.most = {}, {}, 0
        self.violations, self.keys = [], set()

    def measure(self, sample, seat):
        """Occupy a seat for a minute."""
        self.working[current_attempt().run_id] = seat
        self.keys.add(current_attempt().idempotency_key)
        self.check()
        return Takes("1m", sample)

    def on_settled(self, run, event):
        """Track the grants and the work."""
        if isinstance(event, CellSet):
            self.held = {each["seat"]: each["who"] for each in flatten(event.value)}
            self.most = max(self.most, len(event.value))
        elif isinstance(event, UpdateAnswered):
            grant = flatten(event.answer)
            self.held[grant["seat"]] = grant["who"]
        elif type(event) is ActivityEnded:
            self.working.pop(run, None)
        self.check()

    def check(self):
        """Note each job that works at a seat which it does not hold."""
        self.violations += [run for run, seat in self.working.items() if self.held.get(seat) != run]

    def run_of(self, job):
        """Return the id of a job's newest run."""
        return self.repeated_as.get(job, job)

    def cancel(self, job):
        """Cancel a job if it runs."""
        if self.world.status(self.run_of(job)) == "running":
            self.world.cancel(self.run_of(job))

    def terminate(self, job):
        """Terminate a job if it runs."""
        if self.world.status(self.run_of(job)) == "running":
            self.world.propose(commands.Terminate(self.run_of(job), ""))

    def retry(self, job):
        """Repeat a job in a new run if it has ended without a result."""
        if self.world.status(self.run_of(job)) not in ("failed", "cancelled", "terminated"):
            return
        self.repeated_as[job] = f"{self.run_of(job)}-again"
        self.world.start("patterns.pool_job", [job], run_id=self.run_of(job))

    def finish(self, jobs):
        """Retry all jobs, and check that they complete and leave every seat free."""
        self.world.run()
        assert self.held == {}
        for job in jobs:
            self.retry(job)
        self.world.run()
        assert [self.world.result(self.run_of(job)) for job in jobs] == jobs
        assert (self.violations, self.held) == ([], {})
        assert self.keys == {f"measure-{job}" for job in jobs}


@pytest.mark.in_ci("cancel-python")
@pytest.mark.long
@pytest.mark.parametrize("stop", [Lab.cancel, Lab.terminate])
def test_a_job_that_is_stopped_at_any_moment_loses_no_seat(language, stop):
    """Another job takes that seat before the retry."""
    for moment in count():
        lab, steps = Lab(language), count()
        lab.world.start("patterns.pool_job", ["a"], run_id="a")
        lab.world.run(until=lambda: next(steps) >= moment)  # noqa: B023
        if lab.world.status("a") == "completed":
            break
        stop(lab, "a")
        lab.world.run()
        assert lab.held == {}
        lab.world.start("patterns.pool_job", ["b"], run_id="b")
        lab.world.at("1s", partial(lab.retry, "a"))
        lab.finish(["a", "b"])
    assert moment > 5


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.usefixtures("short_histories")
def test_a_pool_never_has_too_many_holders(language):
    """Its jobs are cancelled, terminated and retried while it continues as new."""
    random, jobs = Random(1), [f"job-{n}" for n in range(30)]
    lab = Lab(language)
    for job in jobs:
        lab.world.start("patterns.pool_job", [job], run_id=job)
        for act in (lab.cancel, lab.retry) * 2 + (lab.terminate, lab.retry):
            lab.world.at(f"{random.randrange(20) * 30}s", partial(act, job))
    lab.finish(jobs)
    assert lab.most == 3
    assert lab.world.events("lab")[0].generation > 2


@pytest.mark.long
@pytest.mark.usefixtures("short_histories")
def test_a_cart_prices_each_addition_once_across_generations(language):
    """Each sender gets the total with its own item."""
    world = world_of("26_cart", language, {"shop.quote": Takes("1s", 5)})
    sent = [world.update("c", "add", {"sku": "tea"}, start="patterns.cart") for _ in range(20)]
    world.run()
    assert [world.answer("c", each) for each in sent] == [*range(5, 105, 5)]
    assert len(world.attempts_made) == 20
    assert world.events("c")[0].generation > 1
