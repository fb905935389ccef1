"""A hold says in one sentence which row of the table has applied."""

import pytest

from raftoral import Compute, RunHeld, WorkflowFailed, durable
from raftoral.testing import InTurn, Takes, run
from tests.runtime.control.hold_flows import Declined, keyed, work

REFUSED, RESET = ConnectionRefusedError(), ConnectionResetError()
STEPS = {
    "plain": lambda: Compute("s", work, "x"),
    "keyed": lambda: Compute("s", keyed, "x"),
    "bare": lambda: Compute("s", "bare"),
    "once": lambda: Compute("s", work, "x").at_most_once(),
    "twice": lambda: Compute("s", work, "x").retry(2),
    "only": lambda: Compute("s", work, "x").retry(5, only="Timeout"),
    "never": lambda: Compute("s", work, "x").retry(5, never=OSError),
    "late": lambda: Compute("s", work, "x").retry(5, first="1m").deadline("10s"),
}


@durable
def one(kind: str):
    """Take one of those steps."""
    yield from STEPS[kind]()


@pytest.mark.parametrize(
    ("kind", "mock", "cause"),
    [
        (
            "plain",
            KeyError(),
            r"`retry=True` covers only temporary errors.* KeyError.*\.retry\(3\)",
        ),
        (
            "plain",
            ExceptionGroup("", [Declined()]),
            "`raises` does not list ExceptionGroup, and ignores",
        ),
        ("plain", RESET, "its activity was not `idempotent`"),
        ("twice", RESET, "is not known to have used its idempotency key"),
        ("bare", REFUSED, "its activity declares nothing.* adds `retry=True`"),
        (
            "plain",
            lambda _: {}["id"],
            "does not list KeyError, so it may have followed the work.* declare it",
        ),
        ("plain", Declined, ""),
        (
            "keyed",
            InTurn(RESET, KeyError()),
            "KeyError does not say whether the work was done",
        ),
        ("keyed", object(), "its result cannot be stored"),
        ("keyed", Takes("13h", REFUSED), "it has been failing for a day"),
        ("once", REFUSED, "it is `at_most_once`"),
        ("twice", REFUSED, "`retry` allows only 2 attempts"),
        ("only", REFUSED, "`retry` does not list ConnectionRefusedError"),
        ("never", REFUSED, "`retry` excludes ConnectionRefusedError"),
        ("late", RESET, "its next attempt would start after its `deadline`"),
        ("late", Takes("1h"), "its `deadline` has passed"),
    ],
)
def test_each_row_has_its_sentence(kind, mock, cause):
    """A declared error holds nothing."""
    with pytest.raises(RunHeld if cause else WorkflowFailed, match=cause or "Declined"):
        _ = run(one, kind, mocks={work: mock, keyed: mock, "bare": mock}).result
