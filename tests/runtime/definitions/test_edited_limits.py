"""Releases and rollbacks that change the limit of a group of branches."""

from itertools import permutations

import pytest

from raftoral import DefinitionRefused, RunConflict
from raftoral.replay import group_limits
from raftoral.replay.history import BranchesOpened, encode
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


@pytest.mark.long
def test_a_group_without_a_record_names_the_limit_that_it_does_not_fit(tmp_path):
    """It started before its workflow had ``since``."""
    app = Project(tmp_path)

    @app.play
    async def _():
        await app.release(fan_out("a", 3), "version=1")
        await app.start()
        with pytest.raises(DefinitionRefused, match="`limit` of `a` was lowered to 1"):
            await app.release(fan_out("a", 1))


def booked(group):
    """Return the source of a saga whose retry can wait at ``gate``, before it starts ``group`` again."""
    return (
        "yield from Compute('b', 'book', 'gate').retry(99, first='1s', longest='1s').compensate('undo', 1)\n"
        f"{group}yield from Compute('z', 'send', 'z')"
    )


def first_of(limit):
    """Return the source of a saga whose limit decides which alternative it sends."""
    return booked(fan_out("a", limit, ".enough(1)") + "yield from Compute('y', 'send', 'y')\n")


async def fail_at_the_end(app):
    """Start a run whose last step fails once."""
    app.fail("z")
    await app.start()
    assert (await app.view(after=12)).status == "failed"
    app.fail()


@pytest.mark.long
@pytest.mark.parametrize(("old", "new", "winner"), [(3, 1, "send a2"), (1, None, "send a0")])
@pytest.mark.parametrize("is_rollback", [False, True])
def test_a_retry_starts_a_group_again_with_its_limit(tmp_path, old, new, winner, is_rollback):
    """The code changes before the retry, or during it. Its limit would execute a second alternative."""
    app = Project(tmp_path, encrypted=new is None)

    @app.play
    async def _():
        other = await app.release(first_of(new))
        await app.release(first_of(old))
        await fail_at_the_end(app)
        if not is_rollback:
            await app.release(other)
        app.fail("gate", error=ConnectionRefusedError)
        await app.node.retry("r")
        await app.release(other)
        app.fail("z")
        assert (await app.view(after=4)).status == "failed"
        app.fail()
        await app.node.retry("r")
        assert (await app.view(after=4)).status == "completed"
        assert [call for call in app.calls if call.startswith("send a")] == [winner]


def test_a_retry_on_code_without_since_must_fit_its_limit(tmp_path):
    """That code records no limit."""
    app = Project(tmp_path)

    @app.play
    async def _():
        await app.release(first_of(3))
        await fail_at_the_end(app)
        await app.release(first_of(1), "version=2")
        with pytest.raises(RunConflict, match="`limit` of `a` was lowered to 1"):
            await app.node.retry("r", version=2)


@pytest.mark.long
def test_a_limit_follows_the_result_of_a_repeated_step(tmp_path):
    """A new owner replays each generation with its own limit."""
    app = Project(tmp_path)
    body = (
        "slots = yield from Compute('s', 'book', 3).compensate('undo', 1)\n"
        + fan_out("a", "slots")
        + booked("yield from Compute('y', 'send', 'y')\n")
    )

    @app.play
    async def _():
        code = await app.release(body)
        await fail_at_the_end(app)
        app.results["3"] = 1
        app.fail("gate", error=ConnectionRefusedError)
        await app.node.retry("r")
        await app.view()
        await app.release(code)
        app.fail()
        assert (await app.view(after=4)).status == "completed"
        assert encode(BranchesOpened("a", 3, 1)) in (await app.node.history("r")).events


@pytest.mark.parametrize(
    ("recorded", "edited", "limit"), [(2, 9, 2), (3, 1, 3), (3, 9, 9), (3, None, None)]
)
def test_only_a_limit_that_held_branches_back_binds_a_larger_group(recorded, edited, limit):
    """A repeated step may return more items."""
    assert group_limits.inherited(BranchesOpened("a", 3, recorded), edited) == limit
