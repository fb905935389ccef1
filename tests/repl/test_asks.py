"""Steps on other runs, in the REPL."""

from pathlib import Path

import pytest

from tests.repl.workbench import opened, typed

SOURCE = """
from raftoral import RESULT, RunRef, Saga, ThisRun, durable

POOL = RunRef("pool")


def steps():
    yield from ThisRun()
    seat = yield from POOL.update("take", 2, returns=str).compensate(POOL.signal("give", RESULT))
    yield from POOL.signal("note", seat)
    return (yield from POOL.result(int))


@durable
def job():
    return (yield from Saga(steps()))
"""


@pytest.fixture
def session(_folder):
    """Return a session whose run waits for the result."""
    Path("job.py").write_text(SOURCE)
    return opened("job.py", "new job()", 'answer take result = "secret"')


@pytest.mark.parametrize(("line", "last"), [("answer result = 7", "note"), ("cancel", "give")])
def test_a_recorded_test_mocks_the_other_run(session, line, last):
    """It asserts the messages, also a compensation."""
    output = typed(session, "advance 1m", line, 'record-test "takes"')
    assert "MockRun(" in output
    assert f'Call("signal", "pool", "{last}", "secret")' in output
    assert "this test passes" in output


def test_a_mock_supplies_the_response(session):
    """It has the name of the update."""
    typed(session, "new job()", 'mock take returns "x"')
    assert "RunRef.signal('pool', 'note', 'x')" in typed(session, "history")


def test_a_redacted_export_has_neither_the_response_nor_its_copies(session):
    """The next signal carries the response."""
    typed(session, "export all.rhx", "export safe.rhx --redact send")
    assert b"secret" in Path("all.rhx").read_bytes()
    assert b"secret" not in Path("safe.rhx").read_bytes()
