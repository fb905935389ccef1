"""A value far beyond its limits is refused before it is built, by every converter."""

# ruff: noqa: D101

import dataclasses
import tracemalloc
from collections import deque
from typing import Any

import pytest
from pydantic import BaseModel, Field

from raftoral import Compute, InvalidInput, LimitExceeded, WorkflowFailed, register_type
from raftoral.convert import EXACT_VALUES, PLAIN_VALUES, fast, sizes
from raftoral.replay.calls.packing import call_bytes, stored_result
from raftoral.replay.rules import CURRENT

DOCUMENT = "x" * 1_000_000


class Row(BaseModel):
    text: str = "none"
    rows: list["Row"] = []
    cache: str = Field("", exclude=True)


@dataclasses.dataclass
class Pair:
    left: Any
    right: Any


class Wrapped:
    def __init__(self, text):
        self.text = text


register_type(Wrapped, str, lambda each: each.text + "!", Wrapped)


def doubled(wrap, value):
    for _ in range(40):
        value = wrap(value)
    return value


HUGE = {
    "rows": lambda: [{"page": page, "text": DOCUMENT} for page in range(400)],
    "flat": lambda: {str(page): DOCUMENT for page in range(400)},
    "deque": lambda: deque([DOCUMENT] * 400),
    "models": lambda: [Row(text=DOCUMENT) for _ in range(400)],
    "converted": lambda: [Wrapped(DOCUMENT) for _ in range(400)],
    "lists": lambda: doubled(lambda each: [each, each], [DOCUMENT[:50_000]]),
    "maps": lambda: doubled(lambda each: {1: each, 2: each}, DOCUMENT[:50_000]),
    "pairs": lambda: doubled(lambda each: Pair(each, each), DOCUMENT[:50_000]),
    "tree": lambda: doubled(lambda each: Row(rows=[each, each]), Row(text=DOCUMENT[:50_000])),
}
CONVERTERS = {
    "result": lambda value: stored_result("scan", None, value, CURRENT),
    "argument": lambda value: call_bytes(Compute("step", "scan", value)),
    "typed": lambda value: EXACT_VALUES.encode_as(value, Any),
    "checkpoint": lambda value: EXACT_VALUES.encode_checkpoint(value, list[Row], declared=True),
    "plain": PLAIN_VALUES.encode,
}


@pytest.mark.parametrize("converter", CONVERTERS)
@pytest.mark.parametrize("shape", HUGE)
def test_a_huge_value_is_refused_in_bounded_memory(shape, converter):
    value = HUGE[shape]()
    tracemalloc.start()
    try:
        with pytest.raises(
            (LimitExceeded, WorkflowFailed), match="takes more than 16,777,216 bytes"
        ):
            CONVERTERS[converter](value)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 80_000_000


def test_items_count_even_if_they_take_few_bytes():
    with pytest.raises(LimitExceeded, match="more than 1,000,000 items"):
        EXACT_VALUES.encode(doubled(lambda each: [each, each], []))


def test_a_cycle_is_named_even_if_it_branches():
    order = {"lines": []}
    order["lines"] += [{"order": order, "text": DOCUMENT} for _ in range(100)]
    with pytest.raises(InvalidInput, match="contains itself"):
        EXACT_VALUES.encode(order)


def test_what_can_be_stored_passes():
    vectors = [[0.5] * 1_000] * 900
    assert len(fast.pack_untyped(vectors)) > 8_000_000
    sizes.check_size(vectors)
    # A call leaves out the fields that Pydantic excludes.
    sizes.check_arguments([[Row(cache=DOCUMENT)] * 400], {})


@dataclasses.dataclass
class Parcel:
    number: int
    zones: tuple[int, ...] = (*range(3_000),)


def test_a_call_is_not_charged_for_the_defaults_that_it_omits():
    parcels = [*map(Parcel, range(400))]
    sizes.check_arguments([parcels], {})
    with pytest.raises(LimitExceeded):
        sizes.check_size(parcels)
