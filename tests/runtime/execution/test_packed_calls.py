"""Packed arguments arrive as a deep copy would."""

import inspect
from collections import OrderedDict
from decimal import Decimal
from enum import IntEnum, StrEnum
from types import SimpleNamespace

import pytest

from raftoral.runtime.execution.activities.packed_calls import packed_call

Color, Size = StrEnum("Color", "RED"), IntEnum("Size", "ONE")


def bound(*args, function=lambda *args, **kwargs: (args, kwargs), **kwargs):
    """Return the packed call of a function that returns its arguments."""
    return packed_call(function, SimpleNamespace(args=args, kwargs=kwargs.items()))


def test_types_and_order_are_kept_and_later_changes_are_not_seen():
    """`repr` tells 1 from 1.0 and True."""
    value = {"z": [1, 1.0, True, -0.0, float("nan"), 2**64 - 1], "a": {2: b"x", None: "é", 0.5: []}}
    call, expected = bound("s", value, named=[{}]), repr((("s", value), {"named": [{}]}))
    value["z"].clear()
    assert repr(call()) == expected


@pytest.mark.parametrize(
    "odd", [Color.RED, Size.ONE, (1,), frozenset(), Decimal(1), 2**64, "\ud800"], ids=ascii
)
def test_what_packing_would_change_is_declined_in_any_place(odd):
    """That includes keys, and the `vars` of an object."""
    holder = type("Holder", (), {})()
    holder.field = odd
    for value in (odd, [odd], vars(holder), {"a": odd}, {odd: 1}, [{"a": 1, odd: 1}]):
        assert bound(value) is bound(named=value) is None


def test_shared_parts_other_containers_and_long_texts_are_declined():
    """A deep copy keeps parts shared, and needs no memory for a text."""
    shared, cycle = [], []
    cycle.append(cycle)
    assert bound(shared, named={"a": shared}) is None
    for value in ([shared, shared], cycle, OrderedDict(), bytearray(), {"text": "x" * 20_000}):
        assert bound(value) is None


def test_interceptors_see_whether_the_activity_is_async():
    """They choose their wrapper by that."""

    async def work(_value):
        pass

    assert inspect.iscoroutinefunction(bound([], function=work))
    assert not inspect.iscoroutinefunction(bound([]))
