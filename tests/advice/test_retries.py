"""The advice of a refused or withheld retry reaches its goal.

Most of these messages are second guards, for a retry that an earlier check has let pass. So the tests lift that check.
"""

import pytest

from raftoral import RaftoralError
from raftoral.machines.retry.truncation import start_of_compensations
from raftoral.replay.history import decode
from tests.advice.following import cli_on, follow_on
from tests.runtime.definitions.releases import Project

pytestmark = pytest.mark.long


@pytest.fixture
def app(tmp_path, monkeypatch):
    """An application in virtual time, whose retries may go back past work and past a doubt."""
    monkeypatch.setattr("raftoral.machines.retry.effectless.refusal", lambda *_: "")
    monkeypatch.setattr(
        "raftoral.runtime.control.retry.retry_versions.history_in_doubt", lambda *_: None
    )
    return Project(tmp_path)


def test_a_withheld_step_gets_a_new_key(app):
    """It was in doubt, and its argument has changed."""
    body = 'return (yield from Compute("s", "send", "old").best_effort())'

    @app.play
    async def _():
        app.fail("old", error=ConnectionResetError)
        await app.release(body)
        await app.start()
        await app.release(body.replace("old", "new"))
        await app.node.retry("r")
        said = (await app.view()).error.message
        await follow_on(
            said, "machines/retry/doubts.py: retry RUN --new-key", RUN="r", node=app.node
        )
        assert (await app.view()).result == "new"


DESK = """
from raftoral import RunRef
@durable
def parent(is_slow: bool):
    if is_slow:
        yield from Update("add", str).later()
    else:
        yield from Update("add", str, lambda text: text)
    yield from ReceiveSignal("go")
"""


def test_a_changed_update_is_sent(app):
    """The target has accepted the earlier one, and has ended without a response."""
    body = 'return (yield from RunRef("old desk").update("add", "old"))'

    @app.play
    async def _():
        await app.release(body, more=DESK)
        await app.start("parent", True, id="old desk")
        await app.start("parent", False, id="new desk")
        await app.start()
        await app.node.terminate("old desk")
        await app.view()
        await app.release(body.replace("old", "new"), more=DESK)
        await app.node.retry("r")
        said = (await app.view()).error.message
        await follow_on(said, "owner/asks.py: retry RUN --new-key", RUN="r", node=app.node)
        assert (await app.view()).result == "new"


TAKEN_BACK = """
def booking():
    yield from Compute("book", "book", "seat").compensate("undo", "seat")
    raise WorkflowFailed("Full")
try:
    yield from Saga(booking())
except WorkflowFailed:
    yield from ReceiveSignal("go")
    yield from Compute("mail", "send", "sorry")
raise WorkflowFailed("Sorry")
"""


def test_a_run_that_has_taken_work_back_is_forked(app):
    """The fork begins before the booking has ended."""

    @app.play
    async def _():
        await app.release(TAKEN_BACK)
        await app.start()
        await app.go()
        with pytest.raises(RaftoralError) as caught:
            start_of_compensations([*map(decode, (await app.node.history("r")).events)])
        await follow_on(
            str(caught.value),
            "machines/retry/truncation.py: fork RUN --at VALUE",
            "--id again",
            RUN="r",
            node=app.node,
        )
        assert (await app.view("again")).status == "running"
        assert app.calls.count("book seat") == 2


REFUSING = """
add = yield from Update("add", int).later()
try:
    yield from Compute("pay", "send", "pay").raises("Refused")
except WorkflowFailed:
    yield from add.refuse(WorkflowFailed("No"))
    raise
"""


def test_a_retry_overturns_a_refused_update(app):
    """Once the operator has checked its sender."""

    @app.play
    async def _():
        app.fail("pay")
        await app.release(REFUSING)
        await app.start()
        with pytest.raises(RaftoralError):
            await app.node.update("r", "add", 3)
        await app.view()
        app.fail()
        said = await cli_on(app.node, "retry r", None)
        await follow_on(
            said, "runtime/control/retry/refused_updates.py: retry VALUE --new-key", node=app.node
        )
        await app.view()
        assert app.calls == ["send pay"] * 2


REUSING = """
def slow():
    yield from Sleep("1s")
    yield from Sleep("10s")
    yield from Compute(KEYS[0], "send", "old")
def failing():
    try:
        yield from Compute("reserve", "send", "bad").raises("Refused")
    except WorkflowFailed:
        yield from Sleep("20s")
        raise
    yield from ReceiveSignal("go")
yield from Parallel("all", a=failing(), b=slow())
"""


def test_an_edit_that_loses_a_reused_step_is_taken_back(app):
    """The step was done after the failure, so the retry has dropped its event."""

    @app.play
    async def _():
        app.fail("bad")
        module = await app.release(REUSING, more='KEYS = ["charge"]')
        await app.start()
        await app.view(after=25)
        app.fail()
        await app.node.retry("r")
        await app.node.pause("r")
        module.KEYS[0] = "renamed"  # The release check sees no edit.
        await app.release(module)
        await app.node.resume("r")
        assert "restart the nodes on code that takes that step" in (await app.view()).reason
        module.KEYS[0] = "charge"
        await app.release(module)
        await app.go()
        assert (await app.view(after=60)).status == "completed"
        assert app.calls.count("send old") == 1
