"""A saga compensates all completed work once, however often a compensation fails at first."""

from __future__ import annotations

from typing import Any

import pytest

from raftoral.errors import UsageError, WorkflowFailed
from raftoral.ids import RunId
from raftoral.machines import commands
from raftoral.registry.app import Registry
from raftoral.replay.activity.context import current
from raftoral.replay.display.describe import describe
from raftoral.replay.effects import (
    RESULT,
    CallWorkflow,
    Compute,
    Flow,
    Race,
    Saga,
    Sleep,
    activity,
    durable,
    scope,
)
from raftoral.testing import Takes, World


class Gateway:
    """Charges once for each idempotency key, as payment services do, and may delay its response.

    ``trouble`` lists what happens to the next calls: an error is raised before any work, and a
    text is how long the response takes after the work is done.
    """

    def __init__(self) -> None:
        self.charged: dict[str, int] = {}
        self.refunded: dict[str, int] = {}
        self.trouble: list[Any] = []
        self.keys: list[str] = []

    def _done(self, result: Any) -> Any:
        self.keys.append(current().idempotency_key)
        trouble = self.trouble.pop(0) if self.trouble else "0s"
        if isinstance(trouble, Exception):
            raise trouble
        return trouble, result

    def charge(self, amount: int) -> Any:
        """Take money; the result is the id of the payment."""
        span, key = self._done(current().idempotency_key)
        self.charged.setdefault(key, amount)
        return Takes(span, key)

    def refund(self, payment: str) -> Any:
        """Give it back."""
        span, key = self._done(current().idempotency_key)
        if key not in self.refunded:
            self.refunded[key] = self.charged[payment]
        return Takes(span)

    @property
    def kept(self) -> int:
        """How much the customer has lost."""
        return sum(self.charged.values()) - sum(self.refunded.values())


@activity("charge", raises="Declined", idempotent=True)
def charge(amount: int) -> str:
    """Take money."""
    raise NotImplementedError


@activity("refund", idempotent=True)
def refund(payment: str) -> None:
    """Give it back."""
    raise NotImplementedError


@activity("work", raises="OutOfStock")
def work(what: str) -> str:
    """Do something else."""
    return what


def world(gateway: Gateway, *flows: Any, **mocks: Any) -> World:
    """Return a world with these workflows, the gateway, and mocks for what else they do."""
    money = {"charge": gateway.charge, "refund": gateway.refund}
    return World(
        Registry(workflows=[*flows], activities=[work]), mocks={**money, **mocks}, real=True
    )


def failure(one: World, run_id: str = "run") -> WorkflowFailed:
    """Return what a run failed with."""
    with pytest.raises(WorkflowFailed) as caught:
        one.result(run_id)
    return caught.value


def retry(one: World, run_id: str = "run", **options: Any) -> None:
    """Retry a failed run, and run the world."""
    run = one._run(run_id)
    one.propose(commands.RetryRun(RunId(run_id), run.generation, thorough=True, **options))
    one.run()


def give_up(one: World, step: str = "payment") -> None:
    """Cancel a run whose step is held in doubt, and run the world."""
    assert [(each.path, each.in_doubt) for each in one.holds()] == [(step, True)]
    one.cancel("run")
    one.run()


def paying(then: Flow[Any]) -> Flow[Any]:
    """Pay, and continue."""
    yield from Compute("payment", charge, 30).timeout("1m").compensate(refund, RESULT)
    return (yield from then)


@durable
def order() -> Flow[str]:
    """Pay, and send."""
    return str((yield from Saga(paying(sending()))))


def sending() -> Flow[str]:
    """Send a parcel."""
    return (yield from Compute("parcel", work, "sent"))


REFUSED = ConnectionRefusedError("connection refused")
NO_STOCK = WorkflowFailed("OutOfStock", "no shoes")


# ------------------------------------------------------------------ until they succeed
@pytest.mark.long
def test_a_compensation_is_tried_until_it_succeeds() -> None:
    """A refund that fails seven times succeeds at the eighth attempt; the delay grows to a minute."""
    gateway = Gateway()
    gateway.trouble = ["0s", *[REFUSED] * 15]
    one = world(gateway, order, work=NO_STOCK)
    one.start("order")
    begun = one.clock
    one.run()
    assert failure(one).name == "OutOfStock"
    assert gateway.kept == 0
    assert 6 * 60_000 < one.clock - begun < 9 * 60_000
    one.close()


@pytest.mark.long
def test_its_own_policy_decides_how_often_a_compensation_is_tried() -> None:
    """With `retry`, it ends after those attempts, and the failure has both errors."""

    @durable("given-up")
    def given_up() -> Flow[Any]:
        def body() -> Flow[Any]:
            back = Compute("back", refund, "x").raises(ConnectionError).retry(2)
            yield from Compute("payment", charge, 30).undone_by(lambda _payment: back)
            yield from Compute("parcel", work, "sent")

        return (yield from Saga(body()))

    gateway = Gateway()
    gateway.trouble = ["0s", REFUSED, REFUSED]
    one = world(gateway, given_up, work=NO_STOCK)
    one.start("given-up")
    one.run()
    failed = failure(one)
    assert failed.name == "CompensationFailed"
    assert "OutOfStock: no shoes" in failed.message
    assert "payment" in failed.message
    assert "ConnectionRefusedError: connection refused" in failed.message
    assert failed.details["cause"] == ["OutOfStock", "no shoes", {}]
    one.close()


@pytest.mark.long
def test_after_three_failures_older_compensations_go_on() -> None:
    """The payment is refunded at once, although the room cannot be cancelled for an hour."""

    @durable
    def trip() -> Flow[Any]:
        def body() -> Flow[Any]:
            yield from Compute("payment", charge, 30).compensate(refund, RESULT)
            yield from Compute("room", work, "room").compensate(free, RESULT)
            yield from Compute("flight", "fly").raises("OutOfStock")

        return (yield from Saga(body()))

    free = activity("cancel", retry=True)(lambda _room: None)
    gateway, told = Gateway(), []

    def cancel(_room: str) -> None:
        told.append((one.clock - begun, gateway.kept))
        if one.clock - begun < 3_600_000:
            raise REFUSED

    one = world(gateway, trip, cancel=cancel, fly=NO_STOCK)
    begun = one.clock
    one.start("trip")
    one.run()
    assert [kept for _, kept in told[:4]] == [30, 30, 30, 0]
    assert told[-1][0] >= 3_600_000
    assert failure(one).name == "OutOfStock"
    one.close()


def test_after_three_failures_the_winner_of_a_race_goes_on() -> None:
    """The steps after the race do not wait for the loser's refund; the end of the run does."""

    @durable
    def first() -> Flow[str]:
        won = yield from Race("first", paid=paying(Sleep("1h")), late=Sleep("1s"))  # type: ignore[arg-type]
        return (yield from Compute("next", work, str(won.name)))

    gateway = Gateway()
    gateway.trouble = ["0s", *[REFUSED] * 9]
    one = world(gateway, first, work=lambda name: f"{name}, and {gateway.kept} kept")
    one.start("first")
    one.run()
    assert one.result() == "late, and 30 kept"
    assert gateway.kept == 0
    one.close()


def skip(one: World, step: str, request: str = "") -> None:
    """Skip a compensation of the run."""
    one.propose(commands.SkipStep(RunId("run"), step, "by hand", request))


def test_a_compensation_that_never_succeeds_can_be_skipped() -> None:
    """The run continues as if the compensation had succeeded; a late result is ignored."""
    gateway = Gateway()
    gateway.trouble = ["0s", *[REFUSED] * 5, "1h"]
    one = world(gateway, order, work=NO_STOCK)
    one.start("order")
    with pytest.raises(UsageError, match="has no finished step `payment`"):
        skip(one, "undo/payment")
    one.at("10m", lambda: skip(one, "undo/payment"))
    one.run()
    assert failure(one).name == "OutOfStock"
    assert [describe(event) for event in one.events()][-2:] == [
        "StepSkipped undo/payment by hand",
        "RunEnded failed OutOfStock: no shoes",
    ]
    assert one.clock - one.times()[0] == 10 * 60_000
    one.close()


def test_only_a_compensation_that_is_due_can_be_skipped() -> None:
    """Skipping any other step, or one that has ended, is refused with advice."""
    one = world(Gateway(), order, work=Takes("1h", "sent"))
    one.start("order")
    one.run(until=lambda: len(one.events()) == 2)
    with pytest.raises(UsageError, match="the compensation of step `payment` is `undo/payment`"):
        skip(one, "payment")
    skip(one, "undo/payment")
    with pytest.raises(UsageError, match="is no longer attempting `undo/payment`"):
        skip(one, "undo/payment")
    one.cancel("run")
    one.run()
    assert one.status("run") == "cancelled"
    assert [name for name, _ in one.attempts_made] == ["charge"]
    one.close()


@pytest.mark.release
def test_a_compensation_that_never_succeeds_is_held() -> None:
    """That happens after a day, so a world does not run forever."""
    one = world(Gateway(), order, work=NO_STOCK, refund=REFUSED)
    one.start("order")
    one.run()
    assert [each.path for each in one.holds()] == ["undo/payment"]
    one.close()


def test_only_compensations_are_called_undo() -> None:
    """A scope of that name would make steps look like compensations."""

    @durable
    def scoped() -> Flow[str]:
        with scope("undo"):
            try:
                return str((yield from Compute("payment", work, "x")))
            except UsageError as refused:
                return str(refused)

    one = world(Gateway(), scoped)
    one.start("scoped")
    one.run()
    assert one.result() == "`undo/payment` is a name for compensations; call the scope otherwise"
    one.close()


# ------------------------------------------------------------------ an unknown outcome
def test_a_step_that_timed_out_is_found_out_and_taken_back() -> None:
    """The card was charged, but the response came too late. The step is repeated with its key, then refunded."""
    gateway = Gateway()
    gateway.trouble = ["2m", "2m"]
    one = world(gateway, order, work=NO_STOCK)
    one.start("order")
    one.run()
    assert failure(one).name == "OutOfStock"
    assert gateway.charged == {"run/0/payment": 30}
    assert gateway.kept == 0
    assert gateway.keys == ["run/0/payment"] * 3 + ["run/0/undo/payment"]
    one.close()


def test_a_step_that_turns_out_not_to_have_worked_is_not_taken_back() -> None:
    """If the second attempt raises, nothing was done: there is nothing to refund."""
    answers = iterating(Takes("2m"), WorkflowFailed("Declined", "no"))
    one = world(Gateway(), order, charge=answers)
    one.start("order")
    one.run()
    assert failure(one).name == "Declined"
    assert [name for name, _ in one.attempts_made] == ["charge", "charge"]
    one.close()


@pytest.mark.parametrize(
    ("limited", "cancel_after"),
    [
        (lambda step: step.deadline("1m"), None),
        (lambda step: step.timeout("1m").retry(3, first="1h", longest="1h"), "10m"),
    ],
    ids=["deadline", "cancelled before the next attempt"],
)
def test_an_attempt_that_was_cut_off_is_found_out(limited: Any, cancel_after: str | None) -> None:
    """A step with an unknown outcome is repeated with its key, even past its deadline. A cancelled run refunds it."""

    @durable("limited")
    def order() -> Flow[Any]:
        step = limited(Compute("payment", charge, 30)).compensate(refund, RESULT)
        return (yield from Saga(step))

    gateway = Gateway()
    gateway.trouble = ["2m"]
    one = world(gateway, order)
    one.start("limited")
    if cancel_after is not None:
        one.at(cancel_after, lambda: one.cancel("run"))
    one.run()
    assert one.status("run") == ("cancelled" if cancel_after else "completed")
    assert gateway.charged == {"run/0/payment": 30}
    assert gateway.kept == (0 if cancel_after else 30)
    one.close()


def test_a_result_that_cannot_be_used_is_no_sign_that_nothing_was_done() -> None:
    """The card was charged although the result is no payment, so an operator must check it."""
    one = world(Gateway(), order, charge=lambda _amount: object())
    one.start("order")
    one.run()
    one.cancel("run")
    one.run()
    assert [(each.path, each.error) for each in one.holds()] == [
        ("undo/payment#outcome", "BadResult")
    ]
    one.close()


def iterating(*outcomes: Any) -> Any:
    """Return an activity that returns or raises each of these in turn."""
    left = iter(outcomes)

    def give(*_args: Any) -> Any:
        outcome = next(left)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    return give


def test_an_attempt_that_was_lost_with_its_owner_is_found_out() -> None:
    """The node died while it charged, and the run was cancelled before it was back."""
    gateway = Gateway()
    gateway.trouble = ["1m"]
    one = world(gateway, order)
    one.start("order")

    def lose() -> None:
        one.propose(commands.Pause(RunId("run"), "down"))
        one.crash()
        one.cancel("run")
        one.propose(commands.Resume(RunId("run")))

    one.at("10s", lose)
    one.run()
    assert one.status("run") == "cancelled"
    assert gateway.charged == {"run/0/payment": 30}
    assert gateway.kept == 0
    one.close()


def test_what_was_never_begun_is_not_done_to_be_taken_back() -> None:
    """A run that is cancelled right after its start charges nothing."""
    gateway = Gateway()
    one = world(gateway, order)
    one.start("order")
    one.cancel("run")
    one.run()
    assert one.status("run") == "cancelled"
    assert not gateway.keys
    one.close()


def test_what_may_be_attempted_once_is_told_to_be_unknown() -> None:
    """The step may not be repeated, so its saga waits for an operator."""

    @durable
    def once() -> Flow[Any]:
        step = Compute("payment", charge, 30).timeout("1m").at_most_once()
        return (yield from Saga(step.compensate(refund, RESULT)))

    gateway = Gateway()
    gateway.trouble = ["2m"]
    one = world(gateway, once)
    one.start("once")
    one.run()
    give_up(one)
    assert [(each.path, each.in_doubt) for each in one.holds()] == [("undo/payment#outcome", True)]
    assert gateway.keys == ["run/0/payment"]
    one.close()


# ------------------------------------------------------------------ retry
def test_a_step_keeps_its_idempotency_key_over_a_retry() -> None:
    """The gateway charged and its response was lost; the operator's wrong verdict and retry do not charge again."""

    @durable
    def plain() -> Flow[str]:
        return str((yield from Compute("payment", charge, 30).timeout("1m").retry(1)))

    gateway = Gateway()
    gateway.trouble = ["2m"]
    one = world(gateway, plain)
    one.start("plain")
    one.run()
    give_up(one)
    one.resolve("run", "payment", "fail")
    retry(one)
    assert one.result() == "run/0/payment"
    assert gateway.charged == {"run/0/payment": 30}
    one.close()


def test_a_retry_resumes_a_failed_child() -> None:
    """The child continues under its id from the failed step, and keeps its completed work."""

    @durable
    def shop() -> Flow[str]:
        return str((yield from CallWorkflow("order", "buy")))

    @durable
    def buy() -> Flow[str]:
        yield from Compute("payment", charge, 30)
        return str((yield from Compute("parcel", "send").raises("OutOfStock")))

    gateway = Gateway()
    one = world(gateway, shop, buy, send=iterating(NO_STOCK, "sent"))
    one.start("shop")
    one.run()
    assert failure(one).name == "OutOfStock"
    retry(one)
    assert one.result() == "sent"
    assert gateway.charged == {"run/0/order/0/payment": 30}
    assert [name for name, _ in one.attempts_made] == ["charge", "send", "send"]
    one.close()


def test_a_retry_resumes_the_compensations_that_failed() -> None:
    """Only the failed refund is attempted again, and the first error remains."""

    @durable
    def two() -> Flow[Any]:
        def body() -> Flow[Any]:
            yield from Compute("room", work, "room").compensate("cancel", RESULT)
            payment = Compute("payment", charge, 30)
            yield from payment.undone_by(
                lambda made: Compute("back", refund, made).raises(ConnectionError).retry(1)
            )
            yield from Compute("parcel", "send").raises("OutOfStock")

        return (yield from Saga(body()))

    gateway = Gateway()
    gateway.trouble = ["0s", REFUSED]
    one = world(gateway, two, send=NO_STOCK, cancel=None)
    one.start("two")
    one.run()
    assert (failure(one).name, gateway.kept) == ("CompensationFailed", 30)
    retry(one)
    assert (failure(one).name, gateway.kept) == ("OutOfStock", 0)
    assert [name for name, _ in one.attempts_made] == [
        "work", "charge", "send", "refund", "cancel", "refund",
    ]  # fmt: skip
    one.close()


@pytest.mark.long
def test_a_run_whose_compensation_failed_late_gets_its_result_when_that_is_made_up_for() -> None:
    """The winner's result is not lost: the run fails only as long as the loser is not refunded."""

    @durable
    def first() -> Flow[str]:
        def back(made: str) -> Compute[None]:
            return Compute("back", refund, made).raises(ConnectionError).retry(4)

        step = Compute("payment", charge, 30).undone_by(back)
        won = yield from Race("first", paid=step, late=Sleep("1s"))
        return str(won.name)

    gateway = Gateway()
    gateway.trouble = ["2s", *[REFUSED] * 9]
    one = world(gateway, first)
    one.start("first")
    for _ in range(2):
        one.run()
        assert (failure(one).name, gateway.kept) == ("CompensationFailed", 30)
        retry(one)
    assert (one.result(), gateway.kept) == ("late", 0)
    assert gateway.keys == ["run/0/first/paid/payment", *["run/0/undo/first/paid/payment"] * 10]
    one.close()


def test_new_keys_are_for_what_is_attempted_again() -> None:
    """A service that repeats its refusal for a known key is called with a new one."""

    @durable
    def shop() -> Flow[str]:
        return str((yield from CallWorkflow("order", "buy")))

    @durable
    def buy() -> Flow[str]:
        yield from Compute("payment", charge, 30)
        return str((yield from Compute("parcel", "send").raises("OutOfStock")))

    keys = []
    answers = iterating(NO_STOCK, NO_STOCK, "sent")

    def send() -> Any:
        keys.append(current().idempotency_key)
        return answers()

    gateway = Gateway()
    one = world(gateway, shop, buy, send=send)
    one.start("shop")
    one.run()
    retry(one)
    retry(one, new_keys=True)
    assert one.result() == "sent"
    assert gateway.keys == ["run/0/order/0/payment"]
    assert keys == ["run/0/order/0/parcel"] * 2 + ["run/0/order/2/parcel"]
    one.close()


def test_a_run_that_its_code_would_end_so_again_is_not_retried() -> None:
    """No step can be identified to repeat, so the refusal says where a fork would start."""

    @durable("goes-on")
    def goes_on() -> Flow[Any]:
        try:
            yield from order.function()
        except WorkflowFailed:
            yield from Compute("mail", "send")
        raise WorkflowFailed("Sorry", "no shoes today")

    gateway = Gateway()
    one = world(gateway, goes_on, work=NO_STOCK, send=None)
    one.start("goes-on")
    one.run()
    with pytest.raises(UsageError, match=r"taken back `payment`.*`raftoral fork RUN --at 1`"):
        retry(one)
    assert one.status("run") == "failed"
    one.close()
