"""The type of a part that is itself an activity."""

from dataclasses import dataclass

from raftoral import Compute, activity, durable, remember
from raftoral.testing import run


@dataclass
class Quote:
    """A result that needs its declaration."""

    cents: int


@activity(idempotent=True)
def quote() -> Quote:
    """Return an object."""
    return Quote(5)


@activity(idempotent=True)
def price() -> int:
    """Call another activity as a part."""
    return remember("quote", quote).cents


@durable
def order():
    """Take the one step."""
    return (yield from Compute("price", price))


def test_a_part_has_the_return_type_of_its_activity():
    """The decorator does not hide the annotation."""
    assert run(order, real=True).result == 5
