"""A step is attempted again only if its author has said so. Each test counts the work in a ledger of its own."""

import json

import pytest

from raftoral import (
    RESULT,
    Compute,
    Registry,
    Saga,
    Sleep,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
)
from raftoral.errors import UsageError
from raftoral.machines.commands import RetryRun, Terminate
from raftoral.owner.failure_table import Action, Facts, judge
from raftoral.replay.effects.repetition import Repetition
from raftoral.replay.errors.error_kinds import ErrorKind
from raftoral.testing import World


def raising(error):
    """Return a function that raises an error on purpose."""

    def fault():
        raise error

    return fault


def failed_assertion():
    """Fail as a check of a response does."""
    assert not "paid"


def wrapped_bug():
    """Replace an unexpected error by one of the application."""
    try:
        {}["id"]
    except KeyError:
        raise RuntimeError("the payment has failed") from None


class Refused(Exception):
    """An error of the application."""


LOST, REFUSAL, OWN = map(raising, (TimeoutError(), ConnectionRefusedError(), Refused()))
BUGS = (
    lambda: {}["id"],
    lambda: json.loads("<html>"),
    lambda: int("x"),
    failed_assertion,
    wrapped_bug,
)


def play(fault, option=lambda step: step, *, by_name=False, cancels=False, **declared):
    """Run a saga whose first charge has a fault after its work. Return the world and the ledger."""
    ledger = []

    @activity("charge", **declared)
    def charge() -> str:
        ledger.append("charge")
        if current_attempt().attempt == 1:
            fault()
        return "p-1"

    @activity("refund")
    def refund(payment: str) -> None:
        ledger.append(f"refund {payment}")

    def steps():
        step = Compute("pay", "charge" if by_name else charge)
        yield from option(step.compensate(refund, RESULT) if cancels else step)
        yield from Sleep("1h")

    @durable("order")
    def order():
        try:
            yield from Saga(steps())
        except WorkflowFailed:
            return "fell back"
        return "paid"

    world = World(
        Registry.of(order, charge, refund),
        mocks={"charge": charge.function, "refund": refund.function},
        real=True,
    )
    world.start("order", run_id="r")
    if cancels:
        world.at("100ms", lambda: world.cancel("r"))
    world.run()
    return world, ledger


def holds(world):
    """Return the path and the doubt of each open step that is held."""
    return [(each.path, each.in_doubt) for each in world.holds("r") if not each.ended]


@pytest.mark.parametrize("by_name", [False, True])
@pytest.mark.parametrize(
    ("fault", "declared", "charges"),
    [
        (LOST, {}, 1),
        (LOST, {"retry": True}, 1),
        (LOST, {"idempotent": True}, 2),
        (REFUSAL, {}, 1),
        (REFUSAL, {"retry": True}, 2),
        (REFUSAL, {"idempotent": True}, 2),
        (BUGS[0], {"idempotent": True}, 1),
    ],
)
def test_the_activity_says_what_is_retried(fault, declared, charges, by_name):
    """That holds for a call by name too."""
    world, ledger = play(fault, by_name=by_name, **declared)
    assert ledger == ["charge"] * charges
    assert holds(world) == [("pay", True)] * (charges == 1)


@pytest.mark.parametrize(
    ("fault", "option", "charges"),
    [
        (LOST, lambda step: step.retry(3), 1),
        (LOST, lambda step: step.retry(3, only=TimeoutError), 2),
        (LOST, lambda step: step.retry(3).best_effort(), 2),
        (REFUSAL, lambda step: step.retry(3), 2),
        (OWN, lambda step: step.retry(3), 2),
        *((bug, lambda step: step.retry(3), 1) for bug in BUGS),
    ],
)
def test_a_count_of_attempts_is_no_promise_that_they_are_safe(fault, option, charges):
    """After a lost response or a bug, it needs a further word."""
    assert play(fault, option)[1] == ["charge"] * charges


@pytest.mark.parametrize("fault", [LOST, REFUSAL, *BUGS])
def test_no_fallback_follows_work_that_may_be_done(fault):
    """The deadline does not end such a step."""
    world, _ = play(fault, lambda step: step.deadline("1m"))
    assert (world.status("r"), holds(world)) == ("running", [("pay", True)])


@pytest.mark.parametrize("once", [False, True])
@pytest.mark.parametrize("fault", [LOST, REFUSAL, BUGS[0]])
@pytest.mark.parametrize(
    ("verdict", "result", "refunds"), [("done", "p-7", ["refund p-7"]), ("fail", None, [])]
)
def test_a_cancelled_saga_asks_an_operator_whether_its_step_was_done(
    fault, once, verdict, result, refunds
):
    """A result is then compensated."""
    world, ledger = play(fault, lambda step: step.at_most_once() if once else step, cancels=True)
    assert (ledger, holds(world)) == (["charge"], [("undo/pay#outcome", True)])
    world.resolve("r", "undo/pay#outcome", verdict, result=result)
    world.run()
    assert (world.status("r"), ledger[1:], world.holds("r")) == ("cancelled", refunds, [])


@pytest.mark.parametrize(
    ("option", "declared"),
    [
        (lambda step: step, {"idempotent": True}),
        (lambda step: step.retry(3, only=TimeoutError), {}),
    ],
)
def test_a_cancelled_saga_repeats_a_step_that_allows_it(option, declared):
    """It needs no operator."""
    world, ledger = play(LOST, option, by_name=True, cancels=True, **declared)
    assert (world.status("r"), ledger) == ("cancelled", ["charge", "charge", "refund p-1"])


@pytest.mark.parametrize("is_given_up", [False, True])
def test_a_refund_that_fails_stays_listed_although_the_code_catches_it(is_given_up):
    """Only its own step can give it up."""

    @activity("transfer", raises=Refused, idempotent=True)
    def transfer(cents: int) -> None:
        if cents < 0:
            raise Refused

    def steps():
        errors = [Refused] * is_given_up
        yield from Compute("pay", transfer, 900).undone_by(
            lambda _: Compute(None, transfer, -900).raises(*errors)
        )
        raise WorkflowFailed("SoldOut")

    @durable("order")
    def order():
        try:
            yield from Saga(steps())
        except WorkflowFailed:
            return "refunded"

    world = World(Registry.of(order, transfer), mocks={"transfer": transfer.function}, real=True)
    world.start("order", run_id="r")
    world.run()
    [hold] = world.holds("r")
    assert (hold.path, hold.error, hold.ended) == ("undo/pay", "Refused", is_given_up)
    assert world.status("r") == ("completed" if is_given_up else "running")
    world.resolve("r", "undo/pay", "done")
    world.run()
    assert (world.status("r"), world.holds("r")) == ("completed", [])


def sold_out(undo, *, catches):
    """Run a saga that fails after a charge, whose refund is refused. ``undo`` builds that."""

    def steps():
        yield from Compute("pay", "charge").undone_by(undo)
        raise WorkflowFailed("SoldOut")

    @durable("order")
    def order():
        try:
            yield from Saga(steps())
        except WorkflowFailed:
            if not catches:
                raise

    world = World(Registry.of(order), mocks={"charge": "p-1", "refund": Refused()})
    world.start("order", run_id="r")
    world.run()
    return world


def debts(world):
    """Return the path and the error of each entry whose step has ended."""
    return [(each.path, each.error) for each in world.holds("r") if each.ended]


def test_a_compensation_that_cannot_be_built_stays_listed():
    """The code has caught that."""
    world = sold_out(lambda _: raising(WorkflowFailed("NoReceipt"))(), catches=True)
    assert (world.status("r"), debts(world)) == ("completed", [("undo/pay", "NoCompensation")])


def test_so_does_one_that_is_held_when_its_run_is_terminated():
    """It is not in doubt."""
    world = sold_out(lambda _: Compute(None, "refund"), catches=True)
    world.propose(Terminate("r", ""))
    assert debts(world) == [("undo/pay", "Refused")]


def test_a_retry_does_not_repeat_a_refund_that_was_made_by_hand():
    """It is refused."""
    world = sold_out(lambda _: Compute(None, "refund").raises(Refused), catches=False)
    world.resolve("r", "undo/pay", "done")
    with pytest.raises(UsageError, match="`undo/pay` of run r was done by hand"):
        world.propose(RetryRun("r", 0, thorough=True))


@pytest.mark.parametrize(
    ("kind", "repetition", "expected"),
    [
        (ErrorKind.RESEND_REFUSED, Repetition.ALWAYS, (Action.RAISE, False)),
        (ErrorKind.RESEND_REFUSED, Repetition.AFTER_REFUSAL, (Action.HOLD, True)),
        (ErrorKind.RESEND_DENIED, Repetition.ALWAYS, (Action.HOLD, True)),
    ],
)
def test_a_declared_refusal_of_a_resend(kind, repetition, expected):
    """Only a service that recognizes the key would have responded with the earlier result."""
    assert judge(Facts(kind, is_declared=True, is_named=True, repetition=repetition)) == expected


@pytest.mark.parametrize("end", ["wrapped", "terminated", "later"])
def test_a_refund_by_hand_bars_each_retry_that_goes_back_to_it(end):
    """A failure after the code has handled that of the saga can still be retried."""
    refund = Compute(None, "refund")
    if end != "terminated":
        refund = refund.raises(Refused)

    def steps():
        yield from Compute("pay", "charge").undone_by(lambda _: refund)
        raise WorkflowFailed("SoldOut")

    @durable(name="order")
    def order():
        try:
            yield from Saga(steps())
        except WorkflowFailed as error:
            if end == "wrapped":
                raise WorkflowFailed("Sorry") from error
        yield from Compute("mail", "mail").raises(Refused)

    def refuse():
        refunds.append("attempt")
        raise Refused

    def mail():
        if not is_retried:
            raise Refused

    refunds, is_retried = [], False
    world = World(Registry.of(order), mocks={"charge": "p-1", "refund": refuse, "mail": mail})
    world.start("order", run_id="r")
    world.run()
    if end == "terminated":
        world.propose(Terminate("r", ""))
    world.resolve("r", "undo/pay", "done")
    if is_retried := end == "later":
        world.propose(RetryRun("r", 0, thorough=True))
        world.run()
        assert (world.status("r"), len(refunds)) == ("completed", 1)
    else:
        with pytest.raises(UsageError, match="`undo/pay` of run r was done by hand"):
            world.propose(RetryRun("r", 0, thorough=True))
