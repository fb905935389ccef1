"""A failed compensation stays in a retry if its fallback may have done the work."""

import pytest

from raftoral import Parallel, Saga, WorkflowFailed, undo_now
from tests.machines.test_retry_safety import Shipping, either, errors_of, packed, step


def deposit(*arguments, name="deposit", refund="refund"):
    """Take a deposit and refund it, with limited attempts."""

    def saga():
        yield from step(name, *arguments).undone_by(lambda _: step(refund).retry(2))
        yield from undo_now()

    yield from Saga(saga())


def refund_or_cheque(*arguments):
    """Send a cheque if the refund fails."""
    yield from either(deposit(*arguments), step("cheque"))


@pytest.mark.sampled
@pytest.mark.parametrize(
    "middle",
    [
        lambda _: refund_or_cheque(),
        lambda _: Parallel("both", refund_or_cheque(), step("wrap")),
        lambda _: Parallel("any", deposit(), step("cheque")).enough(1).limit(1),
    ],
)
def test_a_refund_is_not_paid_beside_its_fallback(middle):
    """That holds in later retries too, also after one that did not reach it."""
    run = Shipping(packed(middle), "refund bill")
    assert run.retry("bill") == ("failed", "pack unpack")
    assert run.retry("pack") == ("failed", "")
    assert run.retry() == ("completed", "pack bill")


@pytest.mark.parametrize(
    "middle",
    [
        lambda _: errors_of(deposit()),
        lambda _: Parallel("both", deposit(), step("wrap")).tolerate().limit(1),
    ],
)
def test_a_refund_without_a_fallback_is_attempted_again(middle):
    """The work of a sibling is no fallback."""
    assert Shipping(packed(middle), "refund bill").retry() == ("completed", "pack refund bill")


@pytest.mark.warns("was never yielded")
def test_a_new_deposit_gets_a_refund_of_its_own():
    """The cheque was for the earlier one."""
    run = Shipping(packed(refund_or_cheque), "refund bill")
    assert run.retry() == ("completed", "pack deposit refund bill")


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_refund_that_stayed_is_attempted_once_it_ends_the_run(is_wrapped):
    """The code has saved its error, so the later work was no fallback."""

    def middle(_):
        errors = yield from errors_of(deposit(), step("wrap"))
        yield from step("label")
        if errors and is_wrapped:
            raise WorkflowFailed("Unsettled") from errors[0]
        if errors:
            raise errors[0]

    run = Shipping(packed(middle), "refund label")
    assert run.retry() == ("failed", "pack label unpack")
    assert run.retry() == (
        ("completed", "pack refund bill") if is_wrapped else ("failed", "refund")
    )


def test_a_retry_of_compensations_leaves_out_one_with_a_fallback():
    """Another compensation has ended the run."""

    def body():
        yield from refund_or_cheque()
        yield from deposit(name="rent", refund="return")

    run = Shipping(body, "refund return")
    assert run.causes == ["undo/rent"]
    assert run.retry("return") == ("failed", "")
    assert run.retry() == ("failed", "return")
    assert run.retry() == ("completed", "rent return")


def test_an_error_after_the_fallback_does_not_repeat_the_refund():
    """The refund's failure is only its context."""

    def middle(box):
        try:
            yield from deposit()
        except WorkflowFailed as error:
            yield from step("cheque")
            if box == 1:
                raise WorkflowFailed("Torn") from error

    assert Shipping(packed(middle), "refund").retry() == ("completed", "pack bill")
