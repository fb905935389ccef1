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


class Traced:
    """A decorator whose class has annotations, as `from __future__ import annotations` stores them."""

    __annotations__ = {"calls": "int"}

    def __init__(self, function):
        self.__wrapped__ = function

    def __call__(self):
        """Call the function."""
        return self.__wrapped__()


@activity(idempotent=True)
def price() -> int:
    """Call another activity, and a decorated function, as parts."""
    return remember("quote", quote).cents + remember("traced", Traced(quote.function)).cents


@durable
def order():
    """Take the one step."""
    return (yield from Compute("price", price))


def test_a_part_has_the_return_type_of_its_activity():
    """The decorator does not hide the annotation."""
    assert run(order, real=True).result == 10
