"""A group that misses the limits of `tolerate` or `enough` raises."""

import pytest

from raftoral import Compute, ForEach, WorkflowFailed, durable
from raftoral.testing import crash_at_every_event, run


def weigh(kilos):
    """Fail for a parcel without a weight."""
    if kilos <= 0:
        raise WorkflowFailed("Empty", str(kilos))
    return kilos


@durable
def parcels(weights: list[int], method: str, options: dict):
    """Return the weights, or the error that the group raises."""
    group = ForEach("all", weights, lambda each: Compute("w", "weigh", each).best_effort(), limit=1)
    try:
        return (yield from getattr(group, method)(**options)).values()
    except WorkflowFailed as failure:
        return f"{failure.name}: {failure.message}"


MISSED = [
    ([1, 0, -1, 4], "tolerate", {"failures": 1}, "Empty: 0", [1]),
    ([1, 0, -1, 4], "tolerate", {"percent": 25}, "Empty: 0", [1]),
    ([0, 2, 3], "enough", {"successes": 2, "failures": 0}, "Empty: 0", []),
    ([1, -1], "enough", {"successes": 2}, "Empty: -1", [1]),
    ([1], "enough", {"successes": 2}, "Failed: 1 branches are not enough", [1]),
    ([], "enough", {"successes": 1}, "Failed: 0 branches are not enough", []),
]


@pytest.mark.parametrize(("weights", "method", "options", "error", "values"), MISSED)
def test_it_raises_its_first_error(weights, method, options, error, values, request):
    """With `outcomes`, and in a run of an earlier release, it returns."""
    mocks = {"weigh": weigh}
    assert crash_at_every_event(parcels, weights, method, options, mocks=mocks).result == error
    assert run(parcels, weights, method, options | {"outcomes": True}, mocks=mocks).result == values
    request.getfixturevalue("earlier_rules")
    assert run(parcels, weights, method, options, mocks=mocks).result == values


@pytest.mark.parametrize(
    ("method", "options"),
    [("tolerate", {}), ("tolerate", {"failures": 1}), ("enough", {"successes": 2})],
)
def test_within_its_limits_it_returns(method, options):
    """One of three fails."""
    assert run(parcels, [1, 0, 3], method, options, mocks={"weigh": weigh}).result == [1, 3]
