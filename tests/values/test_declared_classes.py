"""Unusual classes as parameters: a node accepts them, or says at once what is wrong."""

from dataclasses import dataclass, field
from typing import Any, TypedDict, Unpack

import pytest
from pydantic import SecretStr

from raftoral import Flow, InvalidInput, Sleep, activity, durable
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


@dataclass
class Parcel:
    """Only a small one computes its postage."""

    grams: int
    postage: int = field(init=False)

    def __post_init__(self):
        """Leave the field unset for a large one."""
        if self.grams < 100:
            self.postage = 2


@durable
def postage(parcel: Parcel) -> Flow[int]:
    """Read the field."""
    yield Sleep("1ms")
    return parcel.postage


def test_raw_data_must_have_a_field_that_no_initializer_sets():
    """The run would park when it reads the field."""
    assert run(postage, {"grams": 1}).result == 2
    assert run(postage, {"grams": 500, "postage": 7}).result == 7
    with pytest.raises(InvalidInput, match="missing required field `postage`"):
        run(postage, {"grams": 500})


class Options(TypedDict):
    """The keywords of a function."""

    width: int


@activity("unpacked", process=True)
def unpacked[*Ts](*parts: *Ts, **options: Unpack[Options]) -> None:
    """Take arguments that cannot be checked."""


@activity("advised", process=True)
def advised(*parts: Any, **options: Any) -> None:
    """Take the same, as the refusal advises."""


def test_the_refusal_of_unpacked_parameters_names_a_declaration_that_works():
    """Neither can be declared as a tuple."""
    parts, options = unresolved(unpacked)
    assert parts.endswith("`*parts: Any`")
    assert options.endswith("Declare each keyword as a parameter, or `**options: Any`")
    assert [*unresolved(advised)] == []
