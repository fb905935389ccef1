"""Strings with lone surrogates keep their value in JSON, in both directions."""

import json

import pytest

from raftoral.codec import pack_value, unpack
from raftoral.convert import EXACT_VALUES, from_json, to_json
from raftoral.errors import InvalidInput
from raftoral.values.tagged import JsonNumber

TEXTS = ["x\udcff", "x\\udcff", "\ud83d é\n🐛", "\ue000dcff\udcff", "\\\udcff"]


@pytest.mark.parametrize("indent", [0, 2])
@pytest.mark.parametrize(
    "value", [TEXTS, {"\udcff": 1}, {"\udcff": TEXTS, "é\\": {"a": "\udc80"}}], ids=range(3)
)
def test_values_and_keys_round_trip(value, indent):
    """Whether or not they have been stored."""
    for form in (value, unpack(pack_value(EXACT_VALUES.encode(value, "value")))):
        data = to_json(form, indent=indent)
        assert json.loads(data.decode()) == from_json(data) == value


def test_numbers_beside_a_surrogate_stay_exact():
    """As in any other JSON."""
    _, fraction, whole = from_json('["\\ud83d", 1.10, 18446744073709551617]')
    assert (type(fraction), str(fraction), whole) == (JsonNumber, "1.10", 2**64 + 1)


@pytest.mark.parametrize(
    ("rest", "problem"),
    [(b" 1]", "line 1 column 11"), (b", NaN]", "NaN"), (b', "\xff"]', "0xff")],
)
def test_an_error_after_a_surrogate_names_its_own_cause(rest, problem):
    """The surrogate is not blamed."""
    with pytest.raises(InvalidInput, match=f"not valid JSON: .*{problem}"):
        from_json(b'["\\ud83d"' + rest)
