"""Values of types that are built at random go through a run by every way: equal or refused, never changed."""

from collections import Counter, UserDict, defaultdict
from dataclasses import dataclass
from enum import Enum
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st

from raftoral import InvalidInput
from raftoral.testing import World
from tests.values.models import WAYS, Colour, relay, same
from tests.values.round_trip import TYPES

EXAMPLES = 200


def relayed(kind, value):
    """Send a value by every way, with a crash and a replay in between; return what arrived, by way."""
    seen = {}
    world = World(relay(kind, value, seen), real=True)
    world.start("relay", [value])
    world.run(until=lambda: "token" in seen)
    world.signal("run", "tell", value)
    asked = world.update("run", "ask", value)
    world.complete(seen["token"], value)
    world.crash()
    world.run()
    del seen["token"]
    return seen | {"answer": world.answer("run", asked, kind), "end": world.result("run", kind)}


@pytest.mark.long
@pytest.mark.in_ci(1)
@pytest.mark.parametrize("examples", [EXAMPLES // 4, EXAMPLES])
def test_a_value_comes_back_equal_or_is_refused(examples):
    """And most are accepted: what is refused is a subclass, or an object where no class is declared."""
    counts = Counter()

    @seed(27)
    @settings(
        max_examples=examples,
        deadline=None,
        database=None,
        phases=[Phase.generate],
        suppress_health_check=[*HealthCheck],
    )
    @given(TYPES, st.data())
    def check(typed, data):
        value = data.draw(typed.values)
        try:
            arrived = relayed(typed.kind, value)
        except InvalidInput as refusal:
            counts["refused" if str(refusal).startswith("input.value") else "refused late"] += 1
            return
        assert {*arrived} == {*WAYS, "answer", "end"}
        assert [way for way, back in arrived.items() if not same(value, back)] == []
        counts["accepted"] += 1

    check()
    print(dict(counts))
    assert counts.total() >= examples
    assert counts["accepted"] > 0.6 * counts.total()
    assert {*counts} == {"accepted", "refused"}


@pytest.mark.parametrize("value", [{Colour.NONE}, frozenset({Colour.NONE}), {Colour.NONE: 1}])
def test_an_undeclared_member_whose_value_is_none_is_refused_as_a_key_too(value):
    """It would come back as None."""
    with pytest.raises(InvalidInput, match="`Colour` would come back as `NoneType`"):
        relayed(Any, value)
    kind = dict[Colour, int] if isinstance(value, dict) else type(value)[Colour]
    assert relayed(kind, value)["input"] == value


def test_a_member_is_still_converted_to_its_text_beside_a_key_that_is_none():
    """That None is the caller's own."""
    assert relayed(dict[str | None, int], {None: 1, Colour.RED: 2})["input"] == {None: 1, "red": 2}


class Switch(Enum):
    """Its values can have no tag."""

    ON = True


@dataclass(frozen=True)
class Shade:
    """It can be a key."""

    colour: Colour | None = None


@pytest.mark.parametrize(
    ("value", "changing", "exact"),
    [
        ({(Colour.NONE, 1)}, Any, set[tuple[Colour, int]]),
        ({(Colour.NONE, 1)}, set[tuple[Colour | None, float]], set[tuple[Colour, float]]),
        ({(Colour.NONE, 1): 2}, Any, dict[tuple[Colour, int], int]),
        ({frozenset({Colour.NONE})}, Any, set[frozenset[Colour]]),
        (defaultdict(int, {Colour.NONE: 1}), Any, defaultdict[Colour, int]),
        ({Colour.NONE}, list[Colour | None], None),
        ([Colour.NONE], set[Colour | None], None),
        (UserDict({Colour.NONE: 1}), dict[Colour | None, int], None),
        ({Switch.ON}, Any, set[Switch]),
        ({Shade(Colour.NONE)}, set[Shade], None),
    ],
)
def test_no_part_of_a_key_loses_its_enum(value, changing, exact):
    """Only a type that leaves no choice brings the member back."""
    with pytest.raises(InvalidInput, match=r"would come back as `(NoneType|bool)`"):
        relayed(changing, value)
    if exact:
        assert relayed(exact, value)["input"] == value


def test_a_list_with_a_member_twice_becomes_a_set():
    """No member is lost there."""
    assert relayed(set[Colour], [Colour.NONE, Colour.NONE])["input"] == {Colour.NONE}
