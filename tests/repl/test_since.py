"""The debugger on the history of a function with ``since``, which records more calls."""

from pathlib import Path

import pytest

from raftoral import WorkflowFailed
from raftoral.registry.apps import load_file
from raftoral.runtime.history.rhx import read_rhx
from raftoral.testing import InTurn, run

APP = """
from raftoral import RESULT, Compute, Saga, run_version, durable

@durable(version=2)
def seating(guest: str):
    seat = yield from Saga(Compute("seat", "book", guest).retry(2).compensate("free", RESULT, guest))
    yield from Compute("mail", "send", guest, "old").at_most_once()
    return f"seat {seat} of version {run_version()}"
"""


@pytest.fixture
def debug(raftoral, _folder):
    """Return a function that runs commands on a history of version 1."""
    Path("seating.py").write_text(APP)
    mocks = {"book": InTurn(WorkflowFailed("Busy"), 7), "send": None}
    run(load_file(Path("seating.py")).seating.at(1), "Rumpelstiltskin", mocks=mocks).save("r.rhx")
    return lambda typed: raftoral("repl r.rhx --app seating.py:seating", typed)


def test_a_redacted_export_has_no_secret_in_its_recorded_calls(debug):
    """A failed attempt, a claim and a compensation had it."""
    debug("export out.rhx --redact guest\n")
    events = read_rhx(Path("out.rhx").read_bytes()).events
    assert len(events) == 6
    assert b"Rumpel" not in b"".join(events)


def test_forks_and_recorded_tests_keep_the_version_of_the_history(debug):
    """Another result gives another compensation, and a marked edit keeps its step's result."""
    assert "seat 8 of version 1" in debug("edit seat result = 8\nend\n")
    Path("marked.py").write_text(APP.replace('"old")', '"new").allow_changed_arguments()'))
    assert "seat 7 of version 1" in debug("replay marked.py\nend\n").partition("marked.py")[2]
    assert "seating.at(1)," in debug('record-test "old path"\n')
