"""Raw data that validation turns into a `Decimal` that cannot be stored is refused when it enters."""

import re
from dataclasses import dataclass
from decimal import Decimal

import pytest
from pydantic import BaseModel, Field

from raftoral import InvalidInput
from raftoral.convert import EXACT_VALUES
from raftoral.convert.exact import RELEASE_0_4_VALUES


@dataclass
class Bid:
    """Has a plain `Decimal`."""

    amount: Decimal


class Signed(BaseModel):
    """Is stored as raw data, because of its first field."""

    pattern: re.Pattern
    amount: Decimal = Field(allow_inf_nan=True)


SHAPES = [
    (Decimal, lambda text: text),
    (Bid, lambda text: {"amount": text}),
    (dict[str, list[Bid]], lambda text: {"a": [{"amount": text}]}),
    (Signed, lambda text: {"pattern": "s", "amount": text}),
]


@pytest.mark.sampled
@pytest.mark.parametrize("text", ["Infinity", "-inf", "NaN"])
@pytest.mark.parametrize(("kind", "raw"), SHAPES)
def test_it_is_refused_by_the_sender_and_by_the_owner(kind, raw, text):
    """The owner checks a message that was sent while no node knew its type."""
    for check in (EXACT_VALUES.encode_as, EXACT_VALUES.read_message):
        check(raw("1.50"), kind)
        with pytest.raises(InvalidInput, match="is not a number that can be stored"):
            check(raw(text), kind)


def test_runs_of_release_0_4_still_replay():
    """Their code may have stored such data."""
    assert RELEASE_0_4_VALUES.encode_as({"amount": "NaN"}, Bid) == {"amount": "NaN"}
