"""A replay names the exception that keeps the code from a recorded step."""

import pytest

from raftoral import Compute, Parallel, Registry, Saga, durable
from raftoral.testing import replay, run


def pay(fees):
    """Raise `KeyError` before the step if there is no fee."""
    fee = fees["oslo"]
    yield from Compute("pay", "pay", fee)


def locked(fees):
    """Take a step while the exception propagates."""
    try:
        yield from pay(fees)
    finally:
        yield from Compute("free", "free")


SHAPES = {
    "plain": pay,
    "saga": lambda fees: Saga(pay(fees)),
    "branch": lambda fees: Parallel("both", pay({"oslo": 1}), pay(fees)),
    "finally": locked,
}


@pytest.mark.parametrize("shape", SHAPES)
def test_an_exception_is_not_reported_as_a_removed_step_alone(shape, tmp_path):
    """The report has its type and line, and it is the cause of the assertion."""

    def order(fees):
        @durable("order")
        def flow():
            yield from SHAPES[shape](fees)

        return flow

    tested = run(
        order({"oslo": 2}), mocks={"pay": None, "free": None}, registry=Registry(lint=False)
    )
    tested.save(tmp_path / "order.rhx")
    with pytest.raises(AssertionError, match=r"raises KeyError: .*test_raised.py:11") as found:
        replay(tmp_path / "order.rhx", order({}))
    assert isinstance(found.value.__cause__, KeyError)
    assert "no longer has" not in str(found.value)
