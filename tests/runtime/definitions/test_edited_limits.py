"""Releases and rollbacks that change the limit of a group of branches."""

from itertools import permutations

import pytest

from raftoral.replay import group_limits
from raftoral.replay.history import BranchesOpened
from tests.runtime.definitions.releases import Project

GO = "yield from ReceiveSignal('go')\n"


def fan_out(key, limit):
    """Return the source of a group whose later items end first."""
    return (
        "def item(n):\n"
        "    yield from Sleep(f'{9 - 3 * n}s')\n"
        f"    return (yield from Compute('x', 'send', f'{key}{{n}}'))\n"
        f"yield from ForEach({key!r}, range(3), item, limit={limit})\n"
    )


@pytest.mark.long
@pytest.mark.parametrize(("old", "new"), [*permutations([1, 2]), (None, 1)])
def test_a_group_keeps_the_limit_with_which_it_started(tmp_path, old, new):
    """A release applies to the next group, and its rollback replays both."""
    app, order = Project(tmp_path, encrypted=old is None), {1: "012", 2: "102", None: "210"}

    @app.play
    async def _():
        first = await app.release(fan_out("a", old) + fan_out("b", old) + GO)
        await app.start()
        await app.release(fan_out("a", new) + fan_out("b", new) + GO)
        await app.view(after=30)
        await app.release(first)
        assert (await app.go()).status == "completed"
        assert "".join(call[-1] for call in app.calls) == order[old] + order[new]


@pytest.mark.parametrize(
    ("recorded", "edited", "limit"), [(2, 9, 2), (3, 1, 3), (3, 9, 9), (3, None, None)]
)
def test_only_a_limit_that_held_branches_back_binds_a_larger_group(recorded, edited, limit):
    """A repeated step may return more items."""
    assert group_limits.inherited(BranchesOpened("a", 3, recorded), edited) == limit
