"""An enum member with an integer value is stored with its name."""

from enum import Enum, Flag, IntEnum
from http import HTTPStatus

import pytest

from raftoral.codec import normalize_packed, pack_value, unpack
from raftoral.convert import EXACT_VALUES, Unreadable, fast, result_as
from raftoral.errors import InvalidInput
from raftoral.values.tagged import tagged


def stored(value):
    """Return a value as another process gets it."""
    return unpack(pack_value(EXACT_VALUES.encode(value)))


@pytest.mark.sampled
@pytest.mark.parametrize("base", [Enum, IntEnum, Flag])
@pytest.mark.parametrize(
    ("wrap", "kind"),
    [
        (lambda member: member, lambda plan: plan),
        (lambda member: [member], lambda plan: list[plan | None]),
        (lambda member: {member: 1}, lambda plan: dict[plan, int]),
        (lambda member: {member}, lambda plan: set[plan]),
        (lambda member: member, lambda plan: plan | str),
    ],
)
def test_a_value_never_becomes_another_member(base, wrap, kind):
    """A run and a node refuse it, and a caller gets the member of its name."""
    old, new = base("Plan", "FREE PRO"), base("Plan", "FREE BASIC PRO")
    value = stored(wrap(old.PRO))
    assert fast.read(pack_value(value), kind(old), EXACT_VALUES) == wrap(old.PRO)
    with pytest.raises(Unreadable, match=r"stands for `Plan.PRO`, but here it means `BASIC`"):
        fast.read(pack_value(value), kind(new), EXACT_VALUES)
    with pytest.raises(InvalidInput, match=r"stands for `Plan.PRO`"):
        EXACT_VALUES.encode_as(value, kind(new))
    assert result_as(value, kind(new)) == wrap(new.PRO)


def test_a_caller_gets_the_flags_of_the_stored_names():
    """Their order in the class does not matter."""
    old, new = Flag("Right", "READ WRITE OWN"), Flag("Right", "OWN WRITE READ")
    assert result_as(stored(old.READ | old.WRITE), new) == new.READ | new.WRITE


def test_the_name_takes_no_part_in_comparisons():
    """So a history or a request of an earlier release still matches."""
    plan = Enum("Plan", "FREE PRO")
    earlier, now = tagged("#Plan", 2), stored(plan.PRO)
    assert (now.extra, EXACT_VALUES.read(earlier, plan)) == ("PRO", plan.PRO)
    assert normalize_packed(pack_value(earlier)) == normalize_packed(pack_value(now))
    assert EXACT_VALUES.is_equivalent(now, earlier, plan.PRO)


def test_other_members_have_no_name():
    """The standard library's names differ between Pythons, and so would the stored bytes."""
    assert stored(HTTPStatus(413)).extra is None
    assert stored(Enum("Plan", {"PRO": "pro"}).PRO).extra is None
