"""A failed compensation stays in a retry if its fallback may have done the work."""

import pytest

from raftoral import Parallel, Saga, undo_now
from tests.machines.retry_safety import Shipping, billed, booking, either, step


def deposit(name="deposit", refund="refund"):
    """Take a deposit and refund it, with limited attempts."""

    def saga():
        yield from step(name).undone_by(lambda _: step(refund).retry(2))
        yield from undo_now()

    yield from Saga(saga())


def refund_or_cheque():
    """Send a cheque if the refund fails."""
    yield from either(deposit(), step("cheque"))


@pytest.mark.sampled
@pytest.mark.parametrize(
    "middle",
    [
        refund_or_cheque,
        lambda: Parallel("both", refund_or_cheque(), step("wrap")),
        lambda: Saga(Parallel("any", deposit(), booking("cheque")).enough(1).limit(1)),
    ],
)
def test_a_refund_is_not_paid_beside_its_fallback(middle):
    """That holds in later retries too."""
    run = Shipping(billed(middle), "refund bill")
    assert run.retry("bill") == ("failed", "")
    assert run.retry() == ("completed", "bill")


def test_a_retry_of_compensations_leaves_out_one_with_a_fallback():
    """Another compensation has ended the run."""

    def body():
        yield from refund_or_cheque()
        yield from deposit(name="rent", refund="return")

    run = Shipping(body, "refund return")
    assert run.causes == ["undo/rent"]
    assert run.retry("return") == ("failed", "")
    assert run.retry() == ("failed", "return")
