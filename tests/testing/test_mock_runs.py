"""Steps on other runs in the test world."""

import pytest

from raftoral import (
    CallWorkflow,
    Parallel,
    RunRef,
    ThisRun,
    Unanswered,
    UnknownRun,
    UpdateRefused,
    UsageError,
    WorkflowFailed,
    durable,
    errors,
)
from raftoral.testing import Call, MockRun, Takes, crash_at_every_event, run
from tests.runtime.control.ask_flows import REGISTRY, asker


@durable
def catcher():
    """Return the classes of the error of an update in a branch."""
    try:
        yield from Parallel(None, RunRef("d").update("take"))
    except WorkflowFailed as error:
        kinds = (UnknownRun, Unanswered, UpdateRefused)
        return [kind.__name__ for kind in kinds if isinstance(error, kind)]


@pytest.mark.parametrize(
    ("runs", "kind"),
    [
        ({}, "UnknownRun"),
        ({"d": MockRun({"take": UnknownRun("gone")})}, "UnknownRun"),
        ({"d": MockRun({"take": WorkflowFailed("Unanswered")})}, "Unanswered"),
        ({"d": MockRun({"take": WorkflowFailed("Full")})}, "UpdateRefused"),
    ],
)
def test_an_error_has_the_class_that_a_client_gets(runs, kind):
    """Its own class does not take the place of another one in responses."""
    assert run(catcher, runs=runs).result == [kind]
    assert errors._errors_by_code(errors.RaftoralError)[WorkflowFailed.code] is WorkflowFailed


@pytest.mark.warns("was never yielded")
@pytest.mark.parametrize(("delay", "position"), [("12s", 1), ("1m", 3)])
def test_a_mock_responds_in_its_own_time(delay, position):
    """The update that loses its race is compensated, and blocks the winner for ten seconds at most."""
    mock = MockRun({"take": lambda seat: Takes(delay, seat.upper())}, result={"text": "done"})
    tested = run(asker, "d", ["briefly hold", "cancel", "result"], runs={"d": mock})
    assert tested.result == "['late', None, Note(text='done', weight=0.5)]"
    assert tested.asks[position] == Call("signal", "d", "give", "SEAT")


def test_a_missing_mock_is_named():
    """The message has the code to add."""
    with pytest.raises(UsageError, match=r"MockRun\({'take': ...}\)"):
        run(catcher, runs={"d": MockRun()})


@pytest.mark.long
def test_no_crash_sends_a_message_again():
    """The target is a real child."""
    verbs = ["child", "signal", "update", "end", "result"]
    crash_at_every_event(asker, "", verbs, registry=REGISTRY, mocks={"record": str.upper})


@durable
def family():
    """Return the ids that a child sees."""
    me = yield from ThisRun()
    return [me.id, me.parent] if me.parent else (yield from CallWorkflow("kid", family))


def test_a_child_knows_its_parent():
    """A top-level run has none."""
    child, parent = run(family).result
    assert child == f"{parent}/0/kid"
