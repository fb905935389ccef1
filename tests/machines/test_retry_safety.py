"""A retry attempts the recorded causes again, and no failure whose fallback may have done the work."""

from __future__ import annotations

from contextlib import suppress

import pytest

from raftoral import (
    CallWorkflow,
    ForEach,
    Log,
    Parallel,
    Saga,
    Sleep,
    UsageError,
    WorkflowFailed,
)
from raftoral.codec import VALUE_BYTES_MAX, pack_record
from raftoral.machines.commands import RetryRun
from raftoral.machines.records import runs
from raftoral.machines.retry import plans
from raftoral.replay.calls.packing import encode_failure
from raftoral.replay.history import decode_untrusted
from raftoral.replay.origins import Evidence
from raftoral.replay.rules import CURRENT
from tests.machines.retry_safety import (
    Shipping,
    billed,
    booking,
    bookings,
    either,
    errand,
    errors_of,
    racing,
    step,
    steps,
)


def ship():
    """Ship by air, or else by road."""
    yield from either(step("air"), step("road"))


def packed(middle):
    """Return a saga that packs, executes ``middle`` with that result, and bills."""

    def saga():
        yield from middle((yield from step("pack").compensate("serve", "unpack")))
        yield from step("bill")

    def body():
        yield from Saga(saga())

    return body


FALLBACKS = {
    "step": ship,
    "child": lambda: either(CallWorkflow("kid", errand, ["air"]), step("road")),
    "alternatives": lambda: Saga(
        Parallel("any", booking("air"), booking("road")).enough(1).limit(1)
    ),
}


@pytest.mark.sampled
@pytest.mark.parametrize("fallback", FALLBACKS)
def test_a_failure_with_a_fallback_stays_in_every_retry(fallback):
    """All failures have the same text."""
    run = Shipping(billed(FALLBACKS[fallback]), "air bill")
    assert run.causes == ["bill"]
    assert run.retry("bill") == ("failed", "")
    assert run.retry() == ("completed", "bill")


def test_a_saga_that_has_compensated_is_not_repeated():
    """Its retry is refused."""
    run = Shipping(packed(lambda _: ship()), "air bill")
    with pytest.raises(UsageError, match="step `pack` may have had an effect"):
        run.retry()
    assert run.done == ["pack", "road", "unpack"]


def test_a_saga_that_was_compensated_stays_failed_for_its_fallback():
    """Neither its step, whose first response was lost, nor its compensation is executed again."""
    run = Shipping(
        billed(lambda: either(Saga(bookings("air", "pilot")), step("road"))), "pilot bill", "air"
    )
    assert run.done == ["air", "air", "recall-air", "road"]
    assert run.retry("bill") == ("failed", "")
    assert run.retry() == ("completed", "bill")


@pytest.mark.parametrize("depth", [0, 2])
def test_a_failed_child_is_a_fallback_if_it_has_done_work(depth):
    """The first choice gets no other attempt."""

    def body():
        yield from either(step("air"), CallWorkflow("kid", errand, ["road", "label"], depth))

    assert Shipping(body, "air label").retry() == ("completed", "label")


def raising_the_first_error():
    """Report the first choice if the fallback fails too."""
    try:
        yield from step("air")
    except WorkflowFailed as first:
        try:
            yield from steps("road", "label")
        except WorkflowFailed:
            raise first from None


def trying_alternatives():
    """Try one way after the other, as a group."""
    group = Parallel("any", racing("air"), racing("road", "label"))
    outcomes = yield from group.enough(1).limit(1)
    if not outcomes.values():
        outcomes.raise_first()


@pytest.mark.parametrize("body", [raising_the_first_error, trying_alternatives])
def test_a_fallback_that_failed_halfway_continues(body):
    """The run has ended with the error of the first choice."""
    assert Shipping(body, "air label").retry() == ("completed", "label")


def wrapped(flow):
    """Replace the error of a flow."""
    try:
        yield from flow
    except WorkflowFailed as error:
        raise WorkflowFailed("Undeliverable") from error


@pytest.mark.parametrize("wrap", [iter, wrapped])
def test_a_saved_error_is_the_cause_and_later_work_prevents_a_retry(wrap):
    """The parcel was shipped after the failure."""

    def body():
        for error in (yield from errors_of(wrap(step("notify")), ship())):
            raise error

    run = Shipping(body, "notify air")
    assert run.causes == ["notify"]
    with pytest.raises(UsageError, match="step `road` may have had an effect"):
        run.retry()


def test_an_error_that_follows_a_fallback_has_no_cause():
    """Python chains it to the failure all the same."""

    def body():
        try:
            yield from step("air")
        except WorkflowFailed as error:
            if (yield from step("road")):
                raise WorkflowFailed("TooSlow") from error

    run = Shipping(body, "air")
    assert (run.causes, run.retry()) == (None, ("failed", ""))


def from_a_group():
    """Report before failing."""
    outcomes = yield from ForEach("each", "ab", step).tolerate()
    yield from Log("report")
    outcomes.raise_first()


def from_a_list():
    """Name all errors as causes."""
    if errors := (yield from errors_of(step("a"), step("b"))):
        raise WorkflowFailed("Incomplete") from ExceptionGroup("failed", errors)


@pytest.mark.parametrize("body", [from_a_group, from_a_list])
def test_an_error_can_have_several_causes(body):
    """One retry attempts all of them."""
    run = Shipping(body, "a b")
    assert len(run.causes) == 2
    assert run.retry() == ("completed", "a b")


def test_a_sleep_that_has_passed_is_not_repeated_for_an_earlier_failure():
    """That failure is safe, but the run has moved on."""

    def body():
        with suppress(WorkflowFailed):
            yield from step("notify")
        yield from Sleep("30d")
        yield from step("bill")

    assert Shipping(body, "notify bill").retry() == ("completed", "bill")


@pytest.mark.warns("was never yielded")
def test_a_cut_for_another_history_or_a_damaged_one_is_refused():
    """The run can still be retried."""
    run = Shipping(ship, "air road")
    chain = runs.find(run.world.reader, "run").chain
    refusals = {
        plans.NO_RETRY: "try again",
        pack_record([0, b"other", ""]): "try again",
        pack_record([0, chain, [b"junk", 0, False]]): "no cut",
        b"\xc1": "no cut",
    }
    for cut, message in refusals.items():
        with pytest.raises(UsageError, match=message):
            run.world.propose(RetryRun("run", 0, thorough=True, cut=cut))
    assert run.retry() == ("completed", "air")


def test_the_largest_failure_leaves_space_for_its_last_causes():
    """The end of a run can always be stored."""
    error = WorkflowFailed("Large", "", {"data": "x" * (VALUE_BYTES_MAX - 20_000)})
    paths = [f"each[{number}]/{'step' * 20}" for number in range(5_000)]
    end = decode_untrusted(encode_failure(error, CURRENT, Evidence(paths, paths)))
    assert end.causes == paths[-len(end.causes) :]
