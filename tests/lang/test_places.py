"""What the checker accepts, runs."""

import pytest

from raftoral.lang.builtins import NAMES
from tests.lang import places


@pytest.mark.in_ci(5)
@pytest.mark.long
@pytest.mark.parametrize("first", range(0, 160, 4))
def test_pure_code_has_one_value_in_every_place(first):
    """Functions, constants, defaults, queries, tests and the debugger agree."""
    for seed in range(first, first + 4):
        places.check(seed)


def test_every_built_in_is_generated():
    """A new one needs a form."""
    assert [name for name in NAMES if f"{name}(" not in "".join(places.FORMS.values())] == []
