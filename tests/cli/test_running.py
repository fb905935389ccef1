"""The commands about runs and schedules against a node that keeps what it is asked."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pytest

from raftoral import errors
from raftoral.cli import main
from raftoral.cli.shared import render
from raftoral.client.clients import Client
from raftoral.interface.views import RunView
from raftoral.replay.effects import Queue
from tests.api.fakes import FakeNode
from tests.cli.commands import Served, raftoral, served

__all__ = ["served"]

NINE = datetime(2026, 11, 25, 9, tzinfo=UTC)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("args", "call", "says"),
    [
        (
            ["cancel", "p/0/a", "--reason", "late"],
            ("cancel", ("p/0/a",), {"reason": "late"}),
            "run p/0/a is being cancelled",
        ),
        (["terminate", "r"], ("terminate", ("r",), {"reason": ""}), "run r has ended"),
        (
            ["skip", "r", "undo/pay", "--reason", "by hand"],
            ("skip", ("r", "undo/pay"), {"reason": "by hand"}),
            "run r continues without `undo/pay`",
        ),
        (["pause", "r"], ("pause", ("r",), {"reason": ""}), "raftoral resume r"),
        (["pause", "r"], ("pause", ("r",), {"reason": ""}), "pauses one:\n  r/0/child\n"),
        (["resume", "r"], ("resume", ("r",), {}), "run r has accepted the request"),
        (
            ["query", "r", "progress", "--consistent"],
            ("query", ("r", "progress"), {"consistent": True}),
            '"done": 3',
        ),
        (
            ["complete", "tok", "--payload", "[1]"],
            ("complete_callback", ("tok", [1]), {}),
            "the step is completed",
        ),
        (["beat", "tok"], ("beat_callback", ("tok",), {}), "the heartbeat is recorded"),
        (
            ["schedules", "put", "nightly", "report", "--when", "0 3 * * *", "-i", '{"day": 1}',
             "--zone", "Europe/Berlin", "--start", "2026-11-25T09:00Z", "--catch-up", "1h"],
            (
                "put_schedule",
                ("nightly", "report", {"day": 1}),
                {
                    "when": "0 3 * * *",
                    "zone": "Europe/Berlin",
                    "version": None,
                    "overlap": "skip",
                    "start": NINE,
                    "end": None,
                    "catch_up": timedelta(hours=1),
                    "labels": {}, "cancel_after": None, "edit": True,
                },
            ),
            "schedule nightly fires next at 1970-01-01T00:00:09Z",
        ),
        (["schedules"], ("schedules", (), {}), "nightly  report    0 3 * * *  UTC"),
        (["schedules", "show", "nightly"], ("schedule", ("nightly",), {}), "2 times, 0 skipped"),
        (
            ["schedules", "pause", "nightly", "--reason", "x"],
            ("pause_schedule", ("nightly",), {"reason": "x"}),
            "is paused",
        ),
        (["schedules", "resume", "nightly"], ("resume_schedule", ("nightly",), {}), "is active again"),
        (["schedules", "drop", "nightly"], ("drop_schedule", ("nightly",), {}), "is deleted"),
        (["queues"], ("queues", (), {}), "emails  10       590      10           100 in 1m"),
        (
            ["queues", "set", "emails", "--concurrency", "0", "--per-key", "none"],
            ("put_queue", (Queue("emails", 0),), {}),
            "queue emails has new limits",
        ),
    ],
)  # fmt: skip
def test_what_a_command_asks(
    served: Served, args: list[str], call: Any, says: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """Each command changes one thing at the node, and says in a line what was done."""
    assert main(args) == 0
    assert says in capsys.readouterr().out
    name, given, named = served.node.calls[-1]
    # Of the client's making, so that asking again is one change.
    made = {"request", "revision"}
    assert (name, given, {key: named[key] for key in named.keys() - made}) == call


def test_a_trigger_names_its_moment(served: Served, capsys: pytest.CaptureFixture[str]) -> None:
    """The moment of a triggered run is chosen here, so that asking again is safe."""
    assert main(["schedules", "trigger", "nightly"]) == 0
    assert capsys.readouterr().out == "nightly@1\n"
    ((name, args, kwargs),) = served.node.calls
    assert (name, args) == ("trigger_schedule", ("nightly",))
    assert abs(kwargs["at"] - datetime.now(UTC)) < timedelta(minutes=5)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("found", "says"),
    [
        ("running", ""),
        ("completed", ""),
        ("failed", "nightly@2 has ended (failed), and a backfill does not start it again"),
        ("cancelled", "a retry cannot continue it: a child has had an effect"),
        (errors.ResultExpired("it has expired"), "not started again: it has expired"),
        (errors.Forbidden("no scope"), "cannot check which of these runs had ended"),
    ],
)
def test_a_backfill_names_the_runs_that_it_leaves_alone(served, found, says, capsys, monkeypatch):
    """Its output has only the ids."""

    def show(_client, run_id):
        if isinstance(found, Exception):
            raise found
        return SimpleNamespace(
            id=run_id,
            status=found,
            ended=found != "running",
            retry_refusal="a child has had an effect" if found == "cancelled" else "",
            retry_version=0,
            version=1,
        )

    monkeypatch.setattr(Client, "show", show)
    period = ["--from", "2026-11-25T09:00Z", "--to", "2026-11-25T09:00+00:00"]
    assert main(["schedules", "backfill", "nightly", *period]) == 0
    out, err = capsys.readouterr()
    assert served.node.calls == [("backfill_schedule", ("nightly", NINE, NINE), {})]
    assert out == "nightly@1\nnightly@2\n"
    assert says in err if says else not err


def test_an_update_prints_its_answer_or_its_refusal(
    served: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    """The answer is JSON; a refusal is one line and 1."""
    assert main(["update", "r", "add", "--payload", "3", "--id", "u1"]) == 0
    assert json.loads(capsys.readouterr().out) == {"total": 3}
    served.node.failing = errors.UpdateRefused("Negative", "no")
    assert main(["update", "r", "add"]) == 1
    assert capsys.readouterr().err == "raftoral: Negative: no\n"


def test_what_others_chose_does_not_drive_the_terminal(
    served: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    """Control characters of a message or an id are written out, in facts, tables and errors."""
    served.node.failing = errors.UpdateRefused("Negative", "no\x1b[31m\n\x9bH")
    assert main(["update", "r", "add"]) == 1
    assert capsys.readouterr().err == "raftoral: Negative: no\\x1b[31m\n\\x9bH\n"
    render.fields([("status", "paused, \x1b]0;x\x07"), ("result", "one\ntwo")])
    render.table(["id"], [["a\x1b[2J\n"]])
    facts, table = (
        "status  paused, \\x1b]0;x\\x07\nresult  one\n        two\n",
        "id\na\\x1b[2J\\n\n",
    )
    assert capsys.readouterr().out == facts + table


def test_retry_and_fork_print_what_goes_on(
    served: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    """A retry names the new generation, a fork the new run."""
    assert main(["run", "broken", "--id", "b", "--policy", "retry_failed"]) == 0
    capsys.readouterr()
    assert main(["retry", "b"]) == 0
    assert capsys.readouterr().out == "retrying b (generation 4)\n"
    assert main(["fork", "b", "--at", "2", "--id", "copy"]) == 0
    assert capsys.readouterr().out == "copy\n"
    assert main(["fork", "b", "--id", "copy"]) == 2
    assert served.node.policies == ["retry_failed"]


@pytest.mark.long
def test_a_failure_carries_its_name_and_details(served: Served) -> None:
    """The failure of a callback arrives whole; its token may come from a pipe."""
    url = {"RAFTORAL_NODE": served.url}
    args = ["fail", "-", "--name", "Declined", "-m", "no money", "--details", '{"code": 51}']
    assert raftoral(*args, stdin="tok\n", **url).returncode == 0
    ((name, (token, error), _),) = served.node.calls
    assert (name, token) == ("fail_callback", "tok")
    assert (error.name, error.message, error.details) == ("Declined", "no money", {"code": 51})


def test_lists_are_filtered(served: Served) -> None:
    """Instants, spans, versions and attributes arrive as filters."""
    args = ["list", "--version", "2", "--since", "2h", "--until", "2026-11-25T09:00"]
    assert main([*args, "--attr", "status=paid", "--attr", "total=3"]) == 0
    filters = served.node.filters
    assert filters["attributes"] == {"status": "paid", "total": 3}
    assert (filters["version"], filters["started_before"]) == (2, NINE)
    ago = datetime.now(UTC) - filters["started_after"]
    assert timedelta(hours=1, minutes=55) < ago < timedelta(hours=2, minutes=5)


def test_a_history_is_followed(served: Served, capsys: pytest.CaptureFixture[str]) -> None:
    """Each step is a line as it comes, or a line of JSON; a new generation is told."""
    assert main(["run", "order", "--id", "o"]) == 0
    capsys.readouterr()
    assert main(["history", "o", "--follow"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "-- generation 1"
    assert len(lines) == 4
    assert lines[2].startswith("    1  ")
    assert main(["history", "o", "-f", "--json"]) == 0
    steps = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [step["kind"] for step in steps] == ["RunStarted", "CellSet", "RunEnded"]


def test_waiting_says_that_a_run_is_paused(
    served: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    """Who waits for a run that nobody goes on with is told why, at once."""
    assert main(["run", "slow", "--id", "s", "--wait", "--timeout", "0.2"]) == 1
    assert "raftoral: run s is paused, lunch\n" in capsys.readouterr().err


def _kinds(root: type[errors.RaftoralError]) -> list[type[errors.RaftoralError]]:
    children = [child for child in root.__subclasses__() if child.__module__ == errors.__name__]
    return [root, *(each for child in children for each in _kinds(child))]


@pytest.mark.long
def test_what_went_wrong_is_in_the_exit_code(
    served: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    """2: called wrongly; 3: no such thing; 4: in conflict; 5: try again; 1: any other. One message."""
    expected = {
        errors.UnknownRun: 3,
        errors.ResultExpired: 3,
        errors.UnknownSchedule: 3,
        errors.UnknownNode: 3,
        errors.UnknownCallback: 3,
        errors.UnknownQuery: 3,
        errors.UnknownDefinition: 3,
        errors.RunConflict: 4,
        errors.RunEnded: 4,
        errors.RunParked: 4,
        errors.RunHeld: 4,
        errors.UpdateHeld: 4,
        errors.CallbackOver: 4,
        errors.ScheduleConflict: 4,
        errors.DefinitionRefused: 4,
        errors.LimitExceeded: 1,
        errors.Unanswered: 1,
    }
    for kind in _kinds(errors.UsageError):
        served.node.failing = kind("what to do")
        assert main(["cancel", "r"]) == expected.get(kind, 2), kind
        assert capsys.readouterr().err == "raftoral: what to do\n"
    served.node.failing = errors.LimitExceeded("full").as_temporary()
    assert main(["cancel", "r"]) == 5
    assert capsys.readouterr().err == "raftoral: full\n"
    served.node.failing = errors.StorageFailed("the disk")
    assert main(["cancel", "r"]) == 1


def test_show_caps_the_messages(served: Served, capsys: pytest.CaptureFixture[str]) -> None:
    """It says how many it leaves out."""
    unread = [f"signal e ({number})" for number in range(1_012)]
    view = RunView("many", "w", 1, "running", 1, 1, 7, 1, 1_000, unread=unread)
    served.node.runs["many"] = view
    assert main(["show", "many"]) == 0
    shown = capsys.readouterr().out
    assert shown.count("signal e (") == 10
    assert "and 1,002 more; --json lists all" in shown


@pytest.mark.usefixtures("no_wait_for_node")
def test_not_now_is_5(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    """After the client's patience an unavailable cluster exits with 5."""
    monkeypatch.setattr("raftoral.client.connection._PAUSE_SECONDS", 10.0)
    with Served() as served:
        served.node = FakeNode()
        assert main(["cancel", "r", "--node", served.url]) == 0
    capsys.readouterr()
    monkeypatch.setattr("raftoral.client.clients.Client.cancel", _unavailable)
    assert main(["cancel", "r"]) == 5
    assert capsys.readouterr().err == "raftoral: no leader\n"


def _unavailable(*_: object, **__: object) -> None:
    raise errors.Unavailable("no leader")
