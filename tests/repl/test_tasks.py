"""A task in the REPL, alone and as a child."""

import runpy

import pytest

from tests.repl.workbench import opened, typed

JOBS = """
from raftoral import CallWorkflow, Flow, activity, durable

@activity("mail.send", task=True)
def send(to: str) -> str:
    return to

@durable
def parent() -> Flow[str]:
    return (yield from CallWorkflow("child", send.task, "ann"))
"""


@pytest.mark.parametrize("start", ['mail.send(to="ann")', "parent()"])
def test_a_task_is_played_and_recorded(start, tmp_path, monkeypatch):
    """The recorded test runs."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    name = f"repl_jobs_{len(start)}.py"
    (tmp_path / name).write_text(JOBS)
    session = opened(name, f"new {start}")
    if start != "parent()":
        assert (typed(session, "vars"), typed(session, "p to")) == ("to = 'ann'", "'ann'")
        assert "def send(to: str)" in typed(session, "where")
    assert "completed 'ok'" in typed(session, 'answer result = "ok"')
    assert "send.task" in typed(session, 'record-test "sent" test_sent.py')
    runpy.run_path("test_sent.py")["test_sent"]()
