"""Updates that respond later, in the REPL."""

from pathlib import Path

import pytest

from tests.repl.workbench import opened, typed

pytestmark = pytest.mark.usefixtures("_folder")

SOURCE = """
from raftoral import Race, ReceiveSignal, Sleep, Update, WorkflowFailed, durable


def serve():
    say = yield from Update("say", str).later()
    if say.value == "slow":
        yield from ReceiveSignal("go")
    if say.value == "bad":
        yield from say.refuse(WorkflowFailed("Bad"))
    elif say.value != "ignore":
        yield from say.respond(say.value.upper())


@durable
def desk():
    yield from Race(None, serve(), Sleep("1h"))
"""


@pytest.fixture
def session(_folder):
    """Return a session with a new run."""
    Path("desk.py").write_text(SOURCE)
    return opened("desk.py", "new desk()")


def test_each_outcome_is_shown(session):
    """Also that of an update which starts the next generation."""
    for word, outcome in {
        "hi": "returned 'HI'",
        "bad": "was rejected: Bad",
        "ignore": "was accepted, but is unanswered",
        "slow": "was accepted; `history`",
    }.items():
        assert f"the update {outcome}" in typed(session, f'update say("{word}") with start')
    assert "say#0 -> 'SLOW'" in typed(session, "signal go()", "history")


@pytest.mark.long
def test_a_recorded_test_sends_the_update(session):
    """It is a request like any other."""
    output = typed(session, 'update say("hi")', 'record-test "says"')
    assert "updates=[Request(" in output
    assert "this test passes" in output


@pytest.mark.long
def test_a_redacted_export_has_neither_the_payload_nor_the_response(session):
    """The response is derived again from the masked payload."""
    typed(session, 'update say("secret")', "export all.rhx", "export safe.rhx --redact say")
    assert b"SECRET" in Path("all.rhx").read_bytes()
    assert b"secret" not in Path("safe.rhx").read_bytes().lower()
