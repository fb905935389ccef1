"""A thorough retry, on real workflows in a world: what is attempted again, and which time limits start again."""

from __future__ import annotations

import re
from collections import Counter

import pytest

from raftoral import (
    Callback,
    CallWorkflow,
    Compute,
    Flow,
    ForEach,
    Parallel,
    Race,
    ReceiveSignal,
    Registry,
    Saga,
    Sleep,
    UsageError,
    WorkflowFailed,
    durable,
)
from raftoral.ids import RunId
from raftoral.machines import commands
from raftoral.machines.records import runs
from raftoral.testing import Takes, World

RUN = RunId("run")
HOUR = 3_600_000


class Outage:
    """A world in which the steps whose names start with `bank` fail until it is over."""

    def __init__(self, body, *others, message="down", takes="1s"):
        flow = durable("main")(body)
        self.message, self.takes, self.is_over = message, takes, False
        self.done = Counter()
        self.world = World(
            Registry(workflows=[flow, *others]), mocks={"call": self._call}, real=True
        )
        self.world.start(flow)

    def _call(self, name):
        if name.startswith("bank") and not self.is_over:
            return Takes(self.takes, WorkflowFailed("Down", self.message.format(name)))
        self.done[name] += 1
        return Takes("1s", name)

    def ends(self):
        """Return the status at which the run comes to rest."""
        self.world.run()
        return self.world.status(RUN)

    def stop(self, how, after="10m"):
        """Cancel or terminate the run, and let a day pass."""
        self.world.at(after, lambda: self.world.propose(how(RUN, "")))
        self.world.at("1d", lambda: None)
        assert self.ends() in ("cancelled", "terminated")

    def retry(self, thorough=True):
        """End the outage and retry the run."""
        self.is_over = True
        generation = runs.find(self.world.reader, RUN).generation
        self.world.propose(commands.RetryRun(RUN, generation, thorough=thorough))
        return self


def call(name):
    """Return a step of the outage."""
    return Compute(name, "call", name).raises("Down")


@durable
def child(name: str) -> Flow[str]:
    """Take one step."""
    return (yield from call(name))


BANKS = [f"bank{number}" for number in range(4)]


def to_the_end(group):
    """Let all branches end, so that none is interrupted in doubt, and then fail."""
    (yield from group.tolerate()).raise_first()


def in_parallel():
    """Take all steps at once."""
    yield from to_the_end(ForEach("each", BANKS, call))


def nested():
    """Have groups in named branches."""
    first, second = ForEach("each", BANKS[:2], call), Parallel("all", *map(call, BANKS[2:]))
    yield from to_the_end(Parallel("both", a=to_the_end(first), b=to_the_end(second)))


def as_children():
    """Take each step in a child."""
    yield from to_the_end(ForEach("each", BANKS, lambda name: CallWorkflow("kid", child, name)))


def collecting():
    """Try all steps, and fail afterwards."""
    errors = []
    for name in BANKS:
        try:
            yield from call(name)
        except WorkflowFailed as error:
            errors.append(error)
    if errors:
        raise errors[0]


def translating():
    """Fail with an error of its own."""
    try:
        yield from in_parallel()
    except WorkflowFailed:
        raise WorkflowFailed("NotPaid") from None


def reporting():
    """Take a step between the failure and the end."""
    try:
        yield from in_parallel()
    except WorkflowFailed:
        yield from call("mail")
        raise


@pytest.mark.sampled
@pytest.mark.parametrize("message", ["down", "{} is down"])
@pytest.mark.parametrize("body", [in_parallel, nested, as_children, collecting, translating])
def test_one_retry_revives_all_that_one_outage_failed(body, message):
    """Each step works once, whatever the shape of the workflow."""
    outage = Outage(body, child, message=message)
    assert outage.ends() == "failed"
    assert outage.retry().ends() == "completed"
    assert [outage.done[name] for name in BANKS] == [1] * 4


def test_a_retry_from_before_format_3_applies_as_it_did():
    """It leaves the workflow's own failure as it is."""
    outage = Outage(translating)
    outage.ends()
    assert outage.retry(thorough=False).ends() == "failed"
    assert not outage.done


def with_fallback():
    """Pay another way if the bank is down."""
    try:
        yield from call("bank-card")
    except WorkflowFailed:
        yield from call("invoice")


def test_a_failure_with_a_fallback_is_not_attempted_again():
    """That holds for an equal failure before the one that ended the run."""

    def body():
        yield from with_fallback()
        yield from call("bank-fee")

    outage = Outage(body)
    outage.ends()
    assert outage.retry().ends() == "completed"
    assert outage.done == {"invoice": 1, "bank-fee": 1}


def with_a_later_fallback():
    """Pay by invoice in one branch, after the failure of another that ends the run."""

    def late():
        yield from Sleep("5s")
        yield from with_fallback()

    def early():
        try:
            yield from call("bank-fee")
        except WorkflowFailed:
            yield from Sleep("1m")
            raise

    yield from Parallel("both", early(), late())


def compensating():
    """Fail with an error of its own in a saga."""

    def book():
        yield from call("hotel").compensate("call", "refund")
        yield from translating()

    yield from Saga(book())


def interrupting():
    """Cancel the attempts of the other branches at the first failure."""
    yield from ForEach("each", BANKS, call)


def by_callback():
    """Wait an hour for a callback."""
    yield from (yield from Callback("ok").timeout("1h")).wait()


@pytest.mark.parametrize(
    ("body", "path"),
    [
        (reporting, "mail"),
        (with_a_later_fallback, "both[1]/invoice"),
        (compensating, "hotel"),
        (interrupting, "each[1]/bank1"),
        (by_callback, "ok"),
    ],
)
def test_a_retry_past_work_is_refused(body, path):
    """The refusal names the first step that may have had an effect."""
    outage = Outage(body)
    assert outage.ends() == "failed"
    with pytest.raises(UsageError, match=re.escape(f"`{path}`")):
        outage.retry()
    assert outage.ends() == "failed"


def by_deadline():
    """Attempt a step for an hour."""
    yield from call("bank").retry(1000, first="1m", longest="1m").deadline("1h")


def by_race():
    """Race a step against a sleep."""
    step = call("bank").retry(1000, first="1m", longest="1m").compensate("call", "refund")
    won = yield from Race("race", step, Sleep("1h"))
    if won.index:
        raise WorkflowFailed("TooLate")


@pytest.mark.sampled
@pytest.mark.parametrize("body", [by_deadline, by_race])
@pytest.mark.parametrize(
    ("how", "takes"),
    [(commands.Cancel, "1s"), (commands.Terminate, "1s"), (commands.Terminate, "20m")],
)
def test_a_stopped_run_gets_new_time_limits(body, how, takes):
    """Also if it was terminated in its first attempt, of which the history knows nothing."""
    outage = Outage(body, takes=takes)
    outage.stop(how)
    world = outage.retry().world
    if takes == "20m":
        world.run(until=world.holds)
        world.resolve(RUN, world.holds()[0].path, "again")
    assert outage.ends() == "completed"


def by_signal():
    """Wait an hour for a signal."""
    if (yield from ReceiveSignal("go", int).timeout("1h")) is None:
        raise WorkflowFailed("TooLate")


@pytest.mark.parametrize("body", [by_signal, by_callback])
def test_a_wait_has_its_whole_time_again_and_no_more(body):
    """That holds for each of several retries."""
    outage = Outage(body)
    for _ in range(2):
        outage.stop(commands.Terminate)
        retried_at = outage.retry().world.clock
    assert outage.ends() == "failed"
    assert outage.world.clock - retried_at == HOUR


@pytest.mark.sampled
@pytest.mark.parametrize("body", [by_signal, by_race])
def test_a_run_that_failed_by_a_timeout_waits_again(body):
    """The timeout is what ended it."""
    outage = Outage(body)
    assert outage.ends() == "failed"
    outage.retry().world.at("1m", lambda: body is by_signal and outage.world.signal(RUN, "go", 1))
    assert outage.ends() == "completed"


def test_a_sleep_keeps_its_end():
    """It is no time limit."""

    def body():
        yield from Sleep("30d", key="trial")

    outage = Outage(body)
    started_at = outage.world.clock
    outage.stop(commands.Cancel)
    assert outage.retry().ends() == "completed"
    assert outage.world.clock - started_at == 30 * 24 * HOUR
