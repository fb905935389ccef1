"""`only` and `never` match as ``except`` does."""

import httpx
import pytest

from raftoral import Compute, Registry, Saga, UsageError, WorkflowFailed, activity, durable
from raftoral.errors import RunHeld
from raftoral.replay.effects import RetryPolicy
from raftoral.replay.errors.failures import as_error, attempt_failure
from raftoral.replay.rules import RELEASE_0_4
from raftoral.testing import InTurn, World, run


class Declined(Exception):
    """A base class."""


class StolenCard(Declined):
    """Its subclass."""


Namesake = type("Declined", (Exception,), {"__module__": "other.errors"})
InSubmodule = type("Declined", (Exception,), {"__module__": f"{__name__}.cards"})


class Order:
    """A model with its own error, as in Django."""

    class Declined(Exception):
        """Nested."""


class Refund:
    """Another one."""

    class Declined(Exception):
        """Nested."""


class RushOrder(Order):
    """A model that inherits."""

    class Declined(Order.Declined):
        """Nested, and a subclass."""


class Card:
    """Its error extends the one of its name in the module."""

    class Declined(Declined):
        """Nested, and a subclass."""


def attempts(error, **options):
    """Return how often a step that always raises ``error`` is attempted before it is held."""
    made = []

    @activity("charge")
    def charge() -> None:
        made.append(1)
        raise error

    step = Compute("charge", charge).retry(3, **options)

    @durable
    def pay():
        yield from step

    with pytest.raises(RunHeld):
        run(pay, real=True)
    return len(made)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("names", "error", "matches"),
    [
        (("Declined",), StolenCard(), True),
        ("Declined", StolenCard(), True),
        (Declined, StolenCard(), True),
        ([KeyError, "Declined"], Declined(), True),
        (StolenCard, Declined(), False),
        (Declined, Namesake(), False),
        ("Declined", Namesake(), True),
        ("other.Declined", Namesake(), True),
        (Declined, WorkflowFailed("Declined"), True),
        (Declined, InSubmodule(), False),
        (f"{__name__}.Declined", InSubmodule(), True),
        (Order.Declined, Order.Declined(), True),
        (Order.Declined, Refund.Declined(), False),
        (Order.Declined, Declined(), False),
        (Declined, Order.Declined(), False),
        (Declined, Card.Declined(), True),
        (Order.Declined, RushOrder.Declined(), True),
        (RushOrder.Declined, Order.Declined(), False),
        (Order.Declined, WorkflowFailed("Declined"), True),
        ("Declined", Order.Declined(), True),
        (f"{__name__}.Declined", Order.Declined(), True),
        (WorkflowFailed, WorkflowFailed("Declined"), True),
        (WorkflowFailed, Declined(), False),
        (Exception, StolenCard(), True),
        ("ConnectionError", ConnectionRefusedError(), True),
        (httpx.TransportError, httpx.ReadTimeout(""), True),
        (Declined, ExceptionGroup("", [Declined()]), False),
    ],
)
def test_a_filter_matches_classes_and_their_subclasses(names, error, matches):
    """A class is told from another one of its name; a bare name is not."""
    assert attempts(error, never=names) == (1 if matches else 3)
    assert attempts(error, only=names) == (3 if matches else 1)


@pytest.mark.parametrize("wrong", [Declined(), (int,), 3, [("Declined",)]])
def test_a_filter_that_can_match_nothing_is_refused(wrong):
    """The message names the option."""
    with pytest.raises(UsageError, match="`never` takes exception classes"):
        Compute("charge", "charge").retry(3, never=wrong)


def test_a_run_of_an_earlier_release_stores_and_matches_classes_as_it_did():
    """Its replay may depend on the filter."""
    failure = as_error(attempt_failure(Refund.Declined(), rules=RELEASE_0_4))
    assert failure.classes == (f"{__name__}.Declined",)
    policy, exact = RetryPolicy(3, never=Order.Declined), RELEASE_0_4.matches_classes_exactly
    assert not policy.repeats(failure.name, 1, failure.classes, exact=exact)


class Bank:
    """Its error leaves the outcome unknown."""

    class Lost(TimeoutError):
        """Nested."""


class Carrier:
    """Another one."""

    class Lost(TimeoutError):
        """Nested."""


@pytest.mark.parametrize(("only", "is_repeated"), [(Bank.Lost, True), (Carrier.Lost, False)])
def test_a_saga_repeats_a_step_that_runs_at_most_once_only_for_its_class(only, is_repeated):
    """A namesake does not permit a second attempt."""

    def pay():
        step = Compute("charge", "charge").at_most_once().retry(2, only=("Interrupted", only))
        yield from step.compensate("refund")

    @durable("pay")
    def order():
        yield from Saga(pay())

    mocks = {"charge": InTurn(Bank.Lost(), "paid"), "refund": None}
    world = World(Registry.of(order), mocks=mocks, real=True)
    world.start(order)
    world.run()
    assert [each.path for each in world.holds()] == ([] if is_repeated else ["charge"])
    assert [name for name, _ in world.attempts_made] == [
        "charge",
        *["charge"] * is_repeated,
    ]
