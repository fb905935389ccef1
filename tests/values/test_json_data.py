"""The shortcut for JSON data gives the results of the general path, and no other thread can harm any shortcut."""

import sys
import threading
from dataclasses import dataclass
from datetime import datetime, timedelta, tzinfo
from enum import StrEnum
from typing import Any

import pytest

from raftoral import codec
from raftoral.convert import EXACT_VALUES, fast
from raftoral.convert.fast import json_data
from raftoral.values import wire
from tests.values.fast import compare, shown
from tests.values.random_values import AWKWARD, RandomValues


@pytest.fixture(autouse=True)
def _also_small_values(monkeypatch):
    monkeypatch.setattr(json_data, "CONTAINERS_MIN", 0)


def compare_json(value):
    """Compare both functions of the shortcut with the general path, and yield the names of those that take a value."""
    if both := json_data.pack_and_copy(value):
        assert both[0] == codec.pack_value(EXACT_VALUES.encode_as(value, Any))
        assert shown(both[1], {}) == shown(EXACT_VALUES.read(codec.unpack(both[0]), Any), {})
        yield "stored"
    if found := json_data.pack_call("a", [value, {}]):
        short, full = EXACT_VALUES.fingerprint([value], {})
        assert (found[0], None) == (codec.pack(["a", *short], floats=True), full)
        yield "call"


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(4))
def test_it_agrees_with_the_general_path(seed):
    """And takes many of the values."""
    random, taken = RandomValues(seed), []
    for _ in range(150):
        random.odd = random.choice([0, 0, 0.05])
        taken += compare_json({"z": random.data(2), "a": [random.data(1), random.data(1)]})
    assert min(map(taken.count, ("stored", "call"))) > 25


def test_it_takes_nothing_that_msgspec_would_change():
    """As an item or as a key."""
    key = StrEnum("Key", "a").a
    for each in AWKWARD:
        for value in ([each], {"b": {"a": each}, "a": 1}):
            [*compare_json(value)]
    assert not [*compare_json({key: 1}), *compare_json([key]), *compare_json([{1: 2}])]


def test_bytes_that_look_like_the_start_of_a_map_get_no_tag():
    """They may be in a number, or start a map that is sorted."""
    number = int.from_bytes(b"\x01" + wire.pack({"b": 1, "a": 2})[:3])
    for other in (number, {"b": 1, "c": 2}):
        value = [{"b": 1, "a": 2}, other]
        assert "stored" not in compare_json(value)
        assert "typed" in compare(value, Any)
    assert "stored" in compare_json([dict.fromkeys(map(str, range(n)), 1) for n in (15, 16, 300)])


def test_a_lent_buffer_does_not_grow():
    """The limit of a packed form relies on that in each release of msgspec and of Python."""
    assert wire.pack_within(["x" * 1000], 1, is_sorted=False) == wire.pack(["x" * 1000])
    assert wire.pack_within(["x" * 1000] * 1000, 1, is_sorted=False) is None
    assert wire.pack_within({"a": ["x" * 1000] * 1000}, 1, is_sorted=True) is None


@dataclass
class Bag:
    """It has a list that another thread changes."""

    items: list[Any]


def packed_forms(value, kind):
    """Return the bytes of each shortcut that takes a value. Each must be a valid stored value."""
    data, written = fast.pack_result(value, kind, EXACT_VALUES)
    if written:
        assert shown(written.copy, {}) == shown(EXACT_VALUES.read(codec.unpack(data), kind), {})
    forms = [*filter(None, [data, fast.pack_untyped(value), fast.pack_plain(value)])]
    for each in forms:
        codec.unpack(each)
    return forms


def test_a_list_may_be_emptied_while_the_code_of_a_time_zone_runs():
    """Inside msgspec, that would crash the process."""
    items = []

    class Zone(tzinfo):
        def utcoffset(self, _at):
            items.clear()
            return timedelta()

    for value, kind in ((items, list), (Bag(items), Bag)):
        for pack in (packed_forms, lambda value, _: fast.pack_call("a", (value,), {})):
            items += [datetime(2027, 1, 1, tzinfo=Zone()), *([str(n) * 50] for n in range(1000))]
            pack(value, kind)
            assert not items


@pytest.mark.parametrize("late", [float("nan"), {"b": 1, "a": 2}, {1, 2}])
def test_a_change_after_the_survey_is_noticed(monkeypatch, late):
    """Another thread may run between the survey and the packing."""
    value, buffers_for = {"a": [1, 2]}, wire.buffers_for

    def change_first(containers):
        value["a"][0] = late
        return buffers_for(containers)

    monkeypatch.setattr(wire, "buffers_for", change_first)
    assert json_data.pack_and_copy(value) is None


@pytest.mark.long
def test_another_thread_may_change_a_value_while_it_is_packed():
    """The bytes are those of some state of it, and always valid: no member checks a large result."""
    items, is_done = [], threading.Event()
    usual = [{"b": "x" * 40, "a": [n]} for n in range(20)]

    def change():
        while not is_done.is_set():
            for odd in (float("inf"), {"z": 1, "y": 2}, {3: 4}, (5,), 2**64 - 1):
                items[:] = usual
                items[0]["a"].append(odd)
                items[0]["a"].pop()
                items.insert(3, odd)
                items.clear()

    interval, thread = sys.getswitchinterval(), threading.Thread(target=change)
    sys.setswitchinterval(1e-6)
    thread.start()
    try:
        cases = [({"z": items, "a": 1}, dict), (Bag(items), Bag)] * 300
        forms = [each for case in cases for each in packed_forms(*case)]
    finally:
        is_done.set()
        thread.join()
        sys.setswitchinterval(interval)
    assert len(forms) >= len(cases)
