"""Releases and rollbacks that change the limit of a group of branches."""

from itertools import permutations

import pytest

from raftoral import DefinitionRefused, RunConflict
from tests.runtime.definitions.releases import Project

GO = "yield from ReceiveSignal('go')\n"


def fan_out(key, limit, options=""):
    """Return the source of a group whose later items end first."""
    return (
        "def item(n):\n"
        "    yield from Sleep(f'{9 - 3 * n}s')\n"
        f"    return (yield from Compute('x', 'send', f'{key}{{n}}'))\n"
        f"yield from ForEach({key!r}, range(3), item, limit={limit}){options}\n"
    )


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


def test_a_group_without_a_record_names_the_limit_that_it_does_not_fit(tmp_path):
    """It started before its workflow had ``since``."""
    app = Project(tmp_path)

    @app.play
    async def _():
        await app.release(fan_out("a", 3), "version=1")
        await app.start()
        with pytest.raises(DefinitionRefused, match="`limit` of `a` was lowered to 1"):
            await app.release(fan_out("a", 1))


def test_a_retry_does_not_start_a_group_again_under_a_limit_that_changes_its_winner(tmp_path):
    """It would execute a second alternative."""
    app = Project(tmp_path)

    def body(limit):
        book = "yield from Compute('b', 'book', 1).compensate('undo', RESULT)\n"
        return book + fan_out("a", limit, ".enough(1)") + "yield from Compute('z', 'send', 'z')"

    @app.play
    async def _():
        app.fail("z")
        first = await app.release(body(3))
        await app.start()
        assert (await app.view(after=4)).status == "failed"
        app.fail()
        await app.release(body(1))
        with pytest.raises(RunConflict, match="`limit` of `a` was lowered to 1"):
            await app.node.retry("r")
        await app.release(first)
        await app.node.retry("r")
        assert (await app.view(after=4)).status == "completed"
        assert [call for call in app.calls if call.startswith("send a")] == ["send a2"]
