"""A chaos run keeps the evidence of a failure, and reports no failure without one."""

import tempfile
from contextlib import suppress
from types import SimpleNamespace

import httpx
import pytest

from raftoral.errors import NonDeterminismError
from tests.harness.chaos import __main__ as command
from tests.harness.chaos import clients, mixed, sweep
from tests.harness.chaos.checks import Findings
from tests.harness.chaos.record import Record
from tests.harness.sim.linearizability import Verdict

PASSED, FAILED = Findings(verdict=Verdict.YES), Findings(wrong=["planted"])


@pytest.fixture
def scratch(tmp_path, monkeypatch):
    """Return where the folders of runs are created."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(command.signal, "signal", lambda *_: None)
    return tmp_path


@pytest.mark.parametrize(
    ("arguments", "outcome"),
    [
        ("", PASSED),
        ("", FAILED),
        ("--layer workflows", KeyError()),
        ("--layer workflows", SystemExit(143)),
        ("--layer coordination", None),
        ("--layer coordination", AssertionError()),
        ("--layer workers", []),
        ("--layer workers", ["planted"]),
        ("--scale", False),
    ],
)
def test_only_a_run_that_passes_removes_its_folder(
    arguments, outcome, scratch, monkeypatch, capsys
):
    """Any other says where the folder is, also if the harness crashes or is stopped."""

    def layer(*_arguments, **_options):
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    monkeypatch.setattr(command, "run", layer)
    monkeypatch.setattr(command, "grow_and_shrink", layer)
    monkeypatch.setattr(command.coordination, "check", layer)
    monkeypatch.setitem(command.workers.LAYERS, "workers", layer)
    code = 1
    with suppress(KeyError, SystemExit, AssertionError):
        code = command.main(arguments.split())
    kept, output = [*scratch.iterdir()], capsys.readouterr().out
    assert len(kept) == code == (outcome not in (PASSED, None, []))
    assert all(f"kept in {each}" in output for each in kept)


def test_a_sweep_keeps_the_folder_of_each_kill_that_breaks_a_promise(scratch, monkeypatch):
    """Here that is the second of three."""
    monkeypatch.setattr(sweep, "tracer", lambda: "strace")
    monkeypatch.setattr(sweep, "CALLS", ["write"])
    monkeypatch.setattr(sweep, "killed_at", lambda _, k, __: (k < 3, FAILED if k == 2 else PASSED))
    assert command.main(["--sweep"]) == 1
    assert len([*scratch.iterdir()]) == 1


def test_a_list_and_show_give_one_end():
    """A list has no number of attempts. Another error is another end."""
    record = Record()
    for name, attempts in (("Busy", 0), ("Busy", 3), ("Busy", 0), ("Declined", 3)):
        assert record.contradictions == []
        error = {"name": name, "attempts": attempts}
        record.shown({"id": "r", "status": "failed", "result": None, "error": error})
    assert record.contradictions == ["r"]


def test_the_last_signals_outlast_an_unavailable_node():
    """Otherwise a run would wait for them, and count as lost."""
    requests, ids = [], clients.Ids(0)
    ids.inputs["r"] = ("chaos.signals", {})

    def respond(request):
        requests.append(request.method)
        if len(requests) % 3 == 1:
            raise httpx.ReadTimeout("busy", request=request)
        status = "completed" if requests.count("POST") == 3 * clients.SIGNALS else "running"
        return httpx.Response(503 if len(requests) % 3 else 200, json={"status": status})

    with httpx.Client(transport=httpx.MockTransport(respond)) as client:
        assert clients.end_runs(client, "http://node", ids, Record()) == ["r"]
    assert requests.count("POST") == 3 * clients.SIGNALS


def test_the_warning_of_a_long_history_is_no_divergence(tmp_path):
    """Both texts have the words "history has"."""
    (log := tmp_path / "log").write_text(
        f"its history has 5,000 events\n{NonDeterminismError('r', 1, 'a step', 'a timer')}\n"
    )
    assert mixed.divergences(SimpleNamespace(members=[SimpleNamespace(log=log)])) == 1
