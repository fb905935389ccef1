"""The helpers of `test_fast.py` that other tests use too."""

from copy import deepcopy
from typing import Any

from pydantic import BaseModel

from raftoral import codec
from raftoral.convert import EXACT_VALUES, PLAIN_VALUES, fast, result_as
from raftoral.convert.exact import RELEASE_0_4_VALUES, RELEASE_2_0_VALUES
from raftoral.errors import UsageError
from raftoral.replay.calls import packing
from raftoral.replay.effects import Cell
from raftoral.values.tagged import normalize
from tests.values.random_values import (
    Line,
    Open,
    Ranked,
)

REFUSALS = UsageError, AttributeError
"""Pydantic may raise the second when it dumps an invalid model."""


def shown(value, seen):
    """Describe a value with its types, key order and shared parts. ``seen`` collects its mutable parts."""
    if isinstance(value, (list, dict, BaseModel, Line, Ranked)):
        if id(value) in seen:
            return seen[id(value)]
        seen[id(value)] = len(seen)
    if isinstance(value, BaseModel):
        seen[id(value.model_fields_set)] = len(seen)
        hidden = value.model_extra, value.__pydantic_private__, *sorted(value.model_fields_set)
        parts = (*vars(value).items(), *hidden)
    elif isinstance(value, (dict, Line)):
        parts = (value if isinstance(value, dict) else vars(value)).items()
    elif isinstance(value, (list, tuple)):
        parts = value
    else:
        return type(value), repr(value).partition(" at 0x")[0]
    return type(value), [shown(each, seen) for each in parts]


def are_separate(value, copy):
    """Return whether two values share no mutable part."""
    shown(value, own := {})
    shown(copy, copied := {})
    return own.keys().isdisjoint(copied)


def outcome(function, *arguments):
    """Describe what a call returns or raises."""
    try:
        return shown(function(*arguments), {})
    except Exception as error:
        return repr(error)


def compare_writers(value, kind):
    """Compare each way to pack a value, and yield the names of those that do not decline."""
    if data := fast.pack_as(value, kind):
        assert data == codec.pack_value(EXACT_VALUES.encode_as(value, kind))
        codec.unpack(data, codec.VALUE_DEPTH_MAX)  # No member checks this for a large result.
        yield "typed"
    for values in (EXACT_VALUES, RELEASE_2_0_VALUES):
        data, written = fast.pack_result(value, kind, values)
        assert data is None or data == codec.pack_value(values.encode_result(value, kind))
        if written:
            read = values.read(codec.unpack_trusted(data), kind)
            assert (written.data, shown(written.copy, {})) == (data, shown(read, {}))
            assert are_separate(value, written.copy)
            yield "read back"
    if data := fast.pack_untyped(value):
        assert data == codec.pack_value(EXACT_VALUES.encode(value))
        codec.unpack(data, codec.VALUE_DEPTH_MAX)
        yield "untyped"
    for floats in (True, False):
        if data := fast.pack_plain(value, floats=floats):
            assert data == codec.pack_value(PLAIN_VALUES.encode_result(value, None), floats=floats)
            yield f"plain, floats={floats}"
    if forms := fast.pack_call("a", (1, value), {"k": 2.5}):
        general = EXACT_VALUES.fingerprint([1, value], {"k": 2.5})
        assert [*forms[:2]] == [each and codec.pack(["a", *each], floats=True) for each in general]
        yield "call"
        if forms.copy:
            copy = forms.copy()
            assert shown(copy, {}) == shown(deepcopy([1, value, {"k": 2.5}]), {})
            assert are_separate(value, copy)
            yield "copy of a call"


def compare_readers(value, kind):
    """Compare each way to read a value, also as types that it does not have."""
    try:
        data = codec.pack_value(stored := EXACT_VALUES.encode(value))
    except REFUSALS:
        return
    assert codec._normalize_large(data) == codec._transform(data, normalize)
    ways = [(each, EXACT_VALUES) for each in (kind, Any, list[Open], dict[str, float])]
    earlier = [(kind, RELEASE_2_0_VALUES), (kind, RELEASE_0_4_VALUES), (Any, PLAIN_VALUES)]
    for other, values in (*ways, *earlier):
        expected = outcome(values.read, codec.unpack_trusted(data), other)
        assert outcome(fast.read, data, other, values) == expected
    for other in (kind, None, list[Open]):
        expected = outcome(result_as, codec.unpack_trusted(data), other)
        assert outcome(fast.read_result, data, other) == expected
    expected = outcome(EXACT_VALUES.read_unchecked, codec.unpack_trusted(data), kind, "x")
    assert outcome(fast.read_unchecked, data, kind, EXACT_VALUES, "x") == expected
    for each in (stored, codec.unpack_trusted(data)):
        expected = outcome(EXACT_VALUES.encode_payload, each, [kind], "x")
        assert outcome(fast.encode_payload, each, [kind], "x", EXACT_VALUES) == expected
    if fast.has_type(stored, data, kind):
        assert codec.pack_value(EXACT_VALUES.encode_as(stored, kind)) == data
        yield "has type"


def compare_checkpoints(value, kind):
    """Compare the bytes of a checkpoint, and the value that the workflow continues with."""
    for values in (EXACT_VALUES, PLAIN_VALUES):
        if both := packing._pack_checkpoint(Cell("c", value, kind, declared=True), value, values):
            stored, held = values.encode_checkpoint(value, kind, declared=True)
            assert both[0] == codec.pack_value(stored)
            assert shown(both[1], {}) == shown(held, {})
            yield "checkpoint"


def compare(value, kind):
    """Compare all paths, and return the names of the fast ones that were taken."""
    expected = outcome(deepcopy, value)
    assert outcome(fast.deep_copy, value) == expected
    assert type(expected) is str or are_separate(value, fast.deep_copy(value))
    checks = compare_writers, compare_readers, compare_checkpoints
    return [name for check in checks for name in check(value, kind)]
