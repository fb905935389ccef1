"""A workflow whose return annotation is a type with three parts, and no `Flow`."""

from dataclasses import dataclass

from raftoral import CallWorkflow, Now, durable
from raftoral.testing import run


@dataclass
class Paid:
    """The first member of the union."""

    cents: int


@durable
def pay() -> Paid | str | None:
    """Return a member that is not the last."""
    yield from Now()
    return Paid(1)


@durable
def order():
    """Show what the parent receives."""
    return repr((yield from CallWorkflow("pay", pay)))


def test_the_caller_and_the_parent_read_the_whole_type():
    """Its last part is not the result type of a generator."""
    assert run(pay).result == Paid(1)
    assert run(order, children=[pay]).result == "Paid(cents=1)"
