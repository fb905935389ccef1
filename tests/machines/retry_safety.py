"""The helpers of `test_retry_safety.py` that other tests use too."""

from __future__ import annotations

from raftoral import (
    CallWorkflow,
    Compute,
    Registry,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.machines.commands import RetryRun
from raftoral.machines.records import runs
from raftoral.replay.history import decode
from raftoral.testing import Takes, World


def step(name, *arguments):
    """Return a call of the service ``name``."""
    return Compute(name, "serve", name, *arguments).raises("NoRoute")


def steps(*names):
    """Call services in order."""
    for name in names:
        yield from step(name)


@durable
def errand(names: list[str], depth: int = 0):
    """Call services in order, in a descendant at ``depth``."""
    yield from CallWorkflow("inner", errand, names, depth - 1) if depth else steps(*names)


def either(first, fallback):
    """Execute ``fallback`` if ``first`` fails."""
    try:
        yield from first
    except WorkflowFailed:
        yield from fallback


def errors_of(*flows):
    """Execute all flows, and return their errors."""
    errors = []
    for flow in flows:
        try:
            yield from flow
        except WorkflowFailed as error:
            errors.append(error)
    return errors


class Shipping:
    """A run that has failed. Services that are ``down`` fail alike; ``silent`` ones lose their first response."""

    def __init__(self, body, down, silent=""):
        flow = durable("main")(body)
        self.down, self.silent, self.done = down.split(), silent.split(), []
        serve = activity("serve", idempotent=bool(silent))(lambda *_: None)
        registry = Registry(workflows=[flow, errand], activities=[serve])
        self.world = World(registry, mocks={"serve": self._serve}, real=True)
        self.world.start(flow)
        self.world.run()
        assert self.world.status("run") == "failed"

    def _serve(self, name, *_):
        if name in self.down:
            return Takes("1s", WorkflowFailed("NoRoute"))
        self.done.append(name)
        is_lost = name in self.silent and self.done.count(name) == 1
        return Takes("1s", TimeoutError() if is_lost else len(self.done))

    @property
    def causes(self):
        """The recorded causes of the run's end."""
        return decode(self.world.history("run")[-1]).causes

    def retry(self, down=""):
        """Retry the run, and return its status and the work of this generation."""
        self.down, before = down.split(), len(self.done)
        self.world.propose(
            RetryRun("run", runs.find(self.world.reader, "run").generation, thorough=True)
        )
        self.world.run()
        return self.world.status("run"), " ".join(self.done[before:])


def billed(middle):
    """Return a workflow that executes ``middle``, and bills."""

    def body():
        yield from middle()
        yield from step("bill")

    return body


def booking(name):
    """Return a step that may lose a race, since it can be recalled."""
    return step(name).compensate("serve", f"recall-{name}")


def bookings(*names):
    """Book services in order."""
    for name in names:
        yield from booking(name)


def racing(*names):
    """Call services in order, whose work may stay if they lose a race."""
    for name in names:
        yield from step(name).best_effort()
