"""The short ways for flat maps, plain calls and results give the bytes and the refusals of the general ones."""

import math
from unittest.mock import patch

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftoral import Compute, codec
from raftoral.convert.exact import EXACT_VALUES
from raftoral.errors import RaftoralError
from raftoral.replay import history
from raftoral.replay.calls import packing
from raftoral.replay.rules import CURRENT, EARLIER, for_language
from raftoral.values.tagged import TaggedMap

ATOMS = (
    st.none()
    | st.booleans()
    | st.integers(-(2**64), 2**64)
    | st.sampled_from([2**63 - 1, 2**63, -(2**63), -(2**63) - 1, -0.0, "\ud800"])
    | st.floats()
    | st.text(max_size=40)
    | st.binary(max_size=3)
)
MAPS = st.dictionaries(st.text(max_size=3) | st.just("\ud800") | st.just(1), ATOMS, max_size=20)


def outcome(function, *arguments):
    """Return what a call gives, with its types, or that it is refused."""
    try:
        result = function(*arguments)
    except RaftoralError as error:
        return type(error)
    inner = result[3] if isinstance(result, history.ActivityEnded) else result
    return repr(result), type(inner)


def general_take(data):
    """Return `take` without any short way."""
    with (
        patch.object(codec, "_unpack_flat", lambda _data: None),
        patch.object(history, "split_result", lambda _data: None),
    ):
        return history.decode_untrusted(data)


@pytest.mark.long
@given(MAPS)
@example({"b": 1, "a": 1.0})
@example({"a": math.nan})
@example({"a": "x" * codec.VALUE_BYTES_MAX})
def test_a_flat_map_is_stored_as_any_other(value):
    """Its type says whether its keys were sorted."""
    if (short := codec.pack_flat(value)) is not None:
        stored = EXACT_VALUES.encode_result(value, dict)
        assert (type(short[0]), repr(short[0])) == (type(stored), repr(stored))
        assert short[1] == codec.pack_value(stored)
        assert short[0] is not value
        assert codec.normalize_packed(short[1]) == codec.pack_value(dict(value))
        event = history.ActivityEnded("step", b"call", True, stored, 300)
        assert history.encode_result("step", b"call", short[1], 300) == history.encode(
            event, floats=True
        )


def test_the_usual_result_takes_the_short_way():
    """Else the test above would compare nothing."""
    stored, data = codec.pack_flat({"total": 3, "ok": True, "share": 0.5, "note": "é", "x": None})
    assert type(stored) is type(codec._unpack_flat(data)) is TaggedMap


@pytest.mark.long
@settings(max_examples=60)
@given(MAPS, st.randoms(use_true_random=False))
def test_damaged_results_are_refused_as_before(value, random):
    """A byte is changed, inserted or dropped, many times."""
    _, packed, _ = packing.stored_result(
        "a", None, {str(k): v for k, v in value.items() if k != "\ud800"}, CURRENT
    )
    data = history.encode_result("step", b"call", packed, 1)
    assert outcome(history.decode_untrusted, data) == outcome(general_take, data)
    for _ in range(30):
        at = random.randrange(len(data))
        new = random.choice([b"", bytes([random.randrange(256)])])
        changed = data[:at] + new + data[at + random.randrange(2) :]
        assert outcome(history.decode_untrusted, changed) == outcome(general_take, changed)


@pytest.mark.parametrize(
    "value",
    [
        b"\x82\xa1b\x01\xa1a\x01",  # not sorted, and no tag
        b"\x82\xa1a\x01\xa1a\x01",  # a key twice
        b"\xde\x00\x01\xa1a\x01",  # a length in a longer form
        b"\x81\xa1a\xcc\x01",  # a number in a longer form
        b"\x81\xa1a\xcf\x80" + bytes(7),  # beyond 63 bit
        b"\x81\xa1a\xca\x3f\x80\x00\x00",  # a float of 32 bit
        b"\x81\xa1a\xcb\x7f\xf8" + bytes(6),  # NaN
        b"\x81\xa1a\xcb\x7f\xf0" + bytes(6),  # infinity
        b"\x81\xa1a\xa1\xff",  # no UTF-8
        b"\x81\xc4\x01a\x01",  # a key that is no text
        b"\x91" * 64 + b"\x01",  # one level too deep for an event
        b"\x91" * 5_000 + b"\x01",
    ],
    ids=lambda value: value[:12].hex(),
)
def test_a_result_that_is_not_canonical_is_refused(value):
    """No member takes it."""
    with pytest.raises(RaftoralError):
        history.decode_untrusted(history.encode_result("step", b"call", value, 1))


@pytest.mark.long
@pytest.mark.parametrize(
    "rules", [CURRENT, EARLIER, for_language(CURRENT)], ids=["new", "old", "rwf"]
)
@given(st.lists(ATOMS, max_size=20))
def test_a_plain_call_has_the_same_bytes_under_all_rules(rules, args):
    """A replay compares them with what an earlier release has recorded."""
    effect = Compute("step", "mails.send", *args)
    short = outcome(packing.call_bytes, effect, rules)
    with patch.object(packing, "are_plain", lambda _values: False):
        assert short == outcome(packing.call_bytes, effect, rules)


def test_a_sealed_value_has_the_same_bytes_either_way():
    """Around each length at which MessagePack takes another form."""
    digest = bytes(range(codec.DIGEST_BYTES))
    for length in (*range(300), 65_515, 65_516):
        data = b"x" * length
        assert codec.pack_sealed(digest, data) == codec.pack(codec.Sealed(digest, data))
