"""Unusual classes as parameters: a node accepts them, or says at once what is wrong."""

from dataclasses import dataclass

from pydantic import SecretStr

from raftoral import Flow, Sleep, durable
from raftoral.convert.validators import nested_types
from raftoral.registry.unresolved import unresolved
from raftoral.testing import run


@dataclass
class Link[T]:
    """Each level has another type."""

    value: T
    rest: Link[list[T]] | None = None


@durable
def second(link: Link[int]) -> Flow[list[int]]:
    """Return the value of the second level."""
    yield Sleep("1ms")
    return link.rest.value


def test_a_class_may_contain_itself_with_growing_arguments():
    """As an object, and as raw data."""
    assert [*unresolved(second)] == []
    assert run(second, Link(1, Link([2]))).result == [2]
    assert run(second, {"value": 1, "rest": {"value": [2]}}).result == [2]


def test_the_innermost_argument_of_a_repeated_class_is_found():
    """A secret must not hide there."""
    assert SecretStr in nested_types(Link[Link[Link[Link[SecretStr]]]], in_records=True)
