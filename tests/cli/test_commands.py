"""The commands against a node that is a dictionary: what they print, and what they exit with."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import threading
from dataclasses import replace
from importlib import import_module
from typing import TYPE_CHECKING

import pytest
import typer

from raftoral import errors
from raftoral.api.server import open_listener
from raftoral.cli import main, root
from raftoral.interface.views import GroupView, NodeView, WarningView
from raftoral.runtime.history.rhx import read_rhx
from tests.advice.following import follow
from tests.cli.commands import Served, raftoral, served
from tests.harness.bench.processes import free_port

if TYPE_CHECKING:
    from pathlib import Path

    from raftoral.interface.views import ClusterView

__all__ = ["served"]

COMMANDS = [
    "start",
    "init",
    "dev",
    "config",
    "check",
    "fmt",
    "graph",
    "explain",
    "lsp",
    "deploy",
    "versions",
    "migrate",
    "amend",
    "run",
    "list",
    "count",
    "bulk",
    "tokens",
    "show",
    "history",
    "tail",
    "query",
    "signal",
    "update",
    "complete",
    "fail",
    "beat",
    "cancel",
    "terminate",
    "skip",
    "pause",
    "resume",
    "retry",
    "fork",
    "delete",
    "bulk delete",
    "compact",
    "status",
    "doctor",
    "groups",
    "schedules",
    "schedules put",
    "schedules show",
    "schedules pause",
    "schedules resume",
    "schedules drop",
    "schedules trigger",
    "schedules backfill",
    "queues",
    "queues set",
    "nodes",
    "workers",
    "workers forget",
    "nodes remove",
    "nodes leave",
    "upgrade",
    "set-time-back",
    "advance-clock",
    "backup",
    "restore",
    "reopen",
    "recover",
    "repl",
    "debug",
    "dap",
    "demo",
    "version",
    "certs",
    "certs init",
    "certs issue",
]


# ------------------------------------------------------------------ help and usage
@pytest.mark.parametrize("command", COMMANDS)
def test_help_of_every_command(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    """Every command explains itself and exits with 0."""
    assert main([*command.split(), "--help"]) == 0
    shown = capsys.readouterr().out
    assert f"Usage: raftoral {command}" in shown


def test_help_lists_the_commands(capsys: pytest.CaptureFixture[str]) -> None:
    """The list of commands is complete, and no line of it is cut off."""
    assert main(["--help"]) == 0
    shown = capsys.readouterr().out
    for command in COMMANDS:
        assert f"\n  {command.split()[0]}" in shown
    assert "..." not in shown.partition("Options:")[2]
    assert "\nSend to a run:\n  signal " in shown


def test_the_list_of_commands_says_what_each_says_itself() -> None:
    """Its lines are kept apart, so that the list needs none of the commands."""
    for name, (place, text) in root._COMMANDS.items():
        module, _, attribute = place.rpartition(".")
        found = getattr(import_module(f"raftoral.cli.{module}"), attribute)
        said = found.info.help if isinstance(found, typer.Typer) else found.__doc__
        assert said.splitlines()[0] == text, name


@pytest.mark.parametrize("group", ["versions", "schedules", "queues", "nodes", "certs"])
def test_no_line_of_a_group_of_commands_is_cut_off(
    group: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """The first sentence of each subcommand fits into its line."""
    assert main([group, "--help"]) == 0
    assert "..." not in capsys.readouterr().out.partition("Commands:")[2]


@pytest.mark.long
def test_wrong_calls_exit_with_2() -> None:
    """An unknown option is told in plain text, without boxes, and exits with 2."""
    done = raftoral("run", "order", "--nonsense")
    assert done.returncode == 2
    assert "--nonsense" in done.stderr
    assert done.stderr.isascii()


@pytest.mark.parametrize(
    ("args", "says"),
    [
        (["run", "order", "--input", "{"], "--input"),
        (["run", "order", "--input", "3"], "object"),
        (["run", "order", "--input", "@/no/such/file"], "cannot read /no/such/file"),
        (["signal", "r", "paid", "--payload", "{"], "--payload"),
        (
            ["run", "order", "--policy", "maybe"],
            "--policy must be one of join, reject, retry_failed",
        ),
        (["list", "--since", "yesterday"], "--since must be a timestamp"),
        (["list", "--attr", "status"], "--attr must be CHECKPOINT=JSON"),
        (["history", "r", "--follow", "--local"], "--follow cannot be combined with"),
        (["complete", "-", "--payload", "-"], "not both"),
        (["fail", "t", "--details", "[1]"], "--details must be a JSON object"),
        (
            ["schedules", "put", "s", "w", "--when", "x", "--input", "1"],
            "--input must be a JSON object",
        ),
        (
            ["schedules", "put", "s", "w", "--when", "x", "--overlap", "no"],
            "--overlap must be one of",
        ),
        (["schedules", "backfill", "s", "--from", "x", "--to", "1h"], "--from must be a timestamp"),
        (["queues", "set", "q"], "give a limit to change"),
        (["queues", "set", "q", "--rate", "fast"], "--rate must be a whole number"),
        (["deploy", "/no/such.rwf"], "cannot read /no/such.rwf"),
        (["deploy", "app.py"], "there is no file app.py"),
        (["show", "r", "--node", "ftp://x"], "URL"),
        (["show", ""], "id must be 1 to 200 characters"),
        (["signal", "r", ".."], "other than . and .."),
        (["start", "--listen", "7400"], "HOST:PORT"),
        (["start", "--http", "a:99999"], "HOST:PORT"),
        (["start", "--data", ":memory:", "--http", "0.0.0.0:0"], "--insecure"),
        (["start", "--http", "127.0.0.1:0", "--app", "nothing.py:registry"], "no file"),
        (["start", "--http", "127.0.0.1:0", "--app", "no_such_module:registry"], "no module"),
        (["start", "--http", "127.0.0.1:0", "--app", "json"], "--app: write FILE.py:NAME"),
        (["start", "--http", "127.0.0.1:0", "--app", "json:dumps"], "must be a"),
        (["start", "--http", "127.0.0.1:0", "--app", "json:nothing"], "nothing named"),
    ],
)
@pytest.mark.usefixtures("no_wait_for_node")
def test_what_cannot_work_exits_with_2(
    args: list[str], says: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """A call that cannot work as it stands is one message on stderr, and 2."""
    assert main(args) == 2
    shown = capsys.readouterr()
    assert says in shown.err
    assert shown.err.count("\n") == 1
    assert shown.out == ""


@pytest.mark.long
def test_optimized_python_is_refused() -> None:
    """A node does not start without its assertions."""
    done = subprocess.run(
        [sys.executable, "-O", "-m", "raftoral", "dev"],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 2
    assert "python -O" in done.stderr


@pytest.mark.long
def test_taken_http_port_is_told() -> None:
    """Starting on a taken port exits with 5 and names who has it."""
    with open_listener("127.0.0.1", 0) as sock:
        port = sock.getsockname()[1]
        done = raftoral(
            "start", "--data", ":memory:", "--listen", "127.0.0.1:0", "--http", f"127.0.0.1:{port}"
        )
    assert done.returncode == 5
    assert f"port {port}" in done.stderr
    assert f"process {os.getpid()}" in done.stderr


@pytest.mark.parametrize(
    "args",
    [["run", "order"], ["list"], ["show", "r"], ["status"], ["nodes"], ["history", "r"]],
)
def test_dead_node_says_how_to_start_one(
    args: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    """Every client command without a node exits with 5 and says what to do, in one line."""
    assert main([*args, "--node", f"http://127.0.0.1:{free_port()}"]) == 5
    shown = capsys.readouterr()
    assert "raftoral dev" in shown.err
    assert shown.err.count("\n") == 1


# ------------------------------------------------------------------ commands
def test_run_prints_the_id(served: Served, capsys: pytest.CaptureFixture[str]) -> None:
    """Without --wait the only output is the id, for the next command."""
    assert main(["run", "slow", "--id", "o-1", "--input", '{"a": 1}']) == 0
    assert capsys.readouterr().out == "o-1\n"
    assert served.node.inputs["o-1"] == {"a": 1}


@pytest.mark.long
def test_run_reads_input_from_a_file_and_from_a_pipe(served: Served, tmp_path: Path) -> None:
    """--input takes @FILE and - besides JSON."""
    (tmp_path / "in.json").write_text('{"a": 2}')
    url = {"RAFTORAL_NODE": served.url}
    assert raftoral("run", "slow", "--id", "f", "-i", f"@{tmp_path}/in.json", **url).returncode == 0
    assert raftoral("run", "slow", "--id", "p", "-i", "-", stdin='{"a": 3}', **url).returncode == 0
    assert served.node.inputs == {"f": {"a": 2}, "p": {"a": 3}}


def test_run_and_wait_prints_the_result(served: Served, capsys: pytest.CaptureFixture[str]) -> None:
    """With --wait the output is the result as JSON."""
    assert main(["run", "order", "--wait", "--input", '{"total": "9.99EUR"}']) == 0
    assert json.loads(capsys.readouterr().out) == {"total": "9.99EUR"}


def test_run_and_wait_fails_as_the_run_does(
    served: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    """A run that failed exits with 1 and says why."""
    assert main(["run", "broken", "--wait"]) == 1
    assert "CardDeclined: no money" in capsys.readouterr().err


def test_run_and_wait_gives_up_after_the_timeout(
    served: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    """A run that goes on exits with 1, says what it waits for and how to look again."""
    assert main(["run", "slow", "--id", "s", "--wait", "--timeout", "0.1"]) == 1
    shown = capsys.readouterr().err
    assert "waits for ship" in shown
    assert "raftoral show s" in shown


def test_signal(served: Served) -> None:
    """A signal is sent once, with its payload."""
    assert main(["run", "slow", "--id", "s"]) == 0
    assert main(["signal", "s", "paid", "--payload", '{"by": "x"}', "--id", "1"]) == 0
    assert served.node.signals == [("s", "paid", {"by": "x"}, "1")]


@pytest.mark.long
def test_list_show_status_nodes(served: Served, capsys: pytest.CaptureFixture[str]) -> None:
    """What people see in a pipe is plain text, with the facts that they asked for."""
    assert main(["run", "slow", "--id", "s"]) == 0
    assert main(["run", "broken", "--id", "b"]) == 0
    capsys.readouterr()
    for args, says in (
        (["list"], ["id", "slow v1", "running", "failed"]),
        (["list", "--status", "failed", "--limit", "1"], ["broken v1"]),
        (["show", "s"], ["running, waits for ship", "node 1, in execution group "]),
        (
            ["show", "s"],
            ["payments.charge: attempt 4, ConnectionError: refused, next attempt in 8s"],
        ),
        (
            ["show", "s"],
            ["ship (all[1]/ship): attempt 2, running for 1m1s, last heartbeat {'page'"],
        ),
        (["show", "b"], ["status    failed\nerror     CardDeclined", "`raftoral retry b`"]),
        (["show", "b"], ["CardDeclined: no money", "code='51'", "after 1s"]),
        (["status"], ["c1", "node 1", "9 of 9"]),
        (["groups"], ["group", "node 1", "9 of 9"]),
        (["groups", "--why"], ["places", "1 a", "as evenly as they can be"]),
        (["nodes"], ["1 (this)", "127.0.0.1:7400"]),
    ):
        assert main(args) == 0
        shown = capsys.readouterr().out
        assert shown.isascii()
        for words in says:
            assert words in shown, (args, shown)


def test_many_groups_are_summed_up(
    served: Served, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only groups that change or have no leader get a line of their own; --all shows each."""
    view = asyncio.run(served.node.status())
    complete = [GroupView(n, [1, 2, 3], [], 1, 2, 9, 9, True, 2, [1, 2, 3]) for n in range(3, 33)]
    changing = GroupView(1, [1, 2, 3], [4], 1, 2, 9, 9, True, 0, [1, 2, 4])
    headless = GroupView(2, [1, 2, 3], [], 0, 2, 9, 9, True, 0, [1, 2, 3])
    many = replace(view, groups=[changing, headless, *complete])

    async def status() -> ClusterView:
        return many

    monkeypatch.setattr(served.node, "status", status)
    for command in ("status", "groups"):
        assert main([command]) == 0
        shown = capsys.readouterr().out
        assert "30 more groups have all their members, and 60 live runs" in shown
        assert "1 2 4" in shown
        assert "none" in shown
        assert len(shown.splitlines()) < 12
    assert main(["groups", "--all"]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 33
    many.groups[-20:] = [
        replace(each, member=False, term=0, live_runs=0) for each in many.groups[-20:]
    ]
    assert main(["groups"]) == 0
    assert "and 20 live runs in the 10 whose state is known;" in capsys.readouterr().out


def test_the_doctor_says_what_is_wrong_and_what_helps(
    served: Served, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Exit code 1 for an error or a warning and where no node answers; a note alone is no illness."""
    assert main(["doctor"]) == 0
    assert capsys.readouterr().out == "the cluster is healthy (nodes: 1, groups: 1)\n"
    note = WarningView("few_nodes", "note", "the cluster has one node", "Start more")
    served.node.warnings = [note]
    assert main(["doctor"]) == 0
    assert "note: the cluster has one node\n  Start more\n" in capsys.readouterr().out
    silent = WarningView("node_silent", "warning", "node 2 (\x1b[2J) is silent", "Start it", 2)
    served.node.warnings = [silent, note]
    assert main(["doctor"]) == 1
    shown = capsys.readouterr().out
    assert shown.startswith("warning: node 2 (")
    assert "\x1b" not in shown
    assert main(["doctor", "--json"]) == 1
    first = json.loads(capsys.readouterr().out)[0]
    assert (first["code"], first["severity"], first["node"]) == ("node_silent", "warning", 2)
    assert main(["status"]) == 0
    assert "`raftoral doctor` suggests fixes" in capsys.readouterr().err
    monkeypatch.setenv("RAFTORAL_NODE", "http://127.0.0.1:1")
    assert main(["doctor"]) == 1
    said = capsys.readouterr().err
    assert ("Start one with `raftoral dev`" in said, said.count("--node")) == (True, 1)


@pytest.mark.long
def test_a_removal_is_waited_for_unless_told_otherwise(
    served: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    """It says what the node still has to do, and when it has left; --no-wait returns at once."""
    other = NodeView(2, "b", "127.0.0.1:7401", "", True, False, "voter", [1], owned_runs=3)
    served.node.others, served.node.looks = [other], 3
    assert main(["nodes", "remove", "b"]) == 0
    assert served.node.removed == ["b"]
    assert capsys.readouterr().out.splitlines() == [
        "node 2 is leaving: it owns 3 runs and is in 1 group",
        "node 2 (b) has left the cluster",
    ]
    served.node.others, served.node.removed = [other], []
    assert main(["nodes", "remove", "2", "--no-wait"]) == 0
    assert "raftoral nodes` shows the progress" in capsys.readouterr().out
    served.node.looks = 1_000
    assert main(["nodes", "remove", "2", "--timeout", "0"]) == 1
    assert "has not left within 0 s and is still leaving" in (said := capsys.readouterr().err)
    assert "up, leaving" in follow(said, "cli/cluster/nodes.py: nodes --node VALUE")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("other_id", "name", "outcome", "warning"),
    [
        (2, "1", "node 1 (", "means node 1 (named "),
        (2, "2", "node 2 (2) is leaving", ""),
        (2, "70", "node 2 (70) is leaving", ""),
        (3, "2", "node 2 has left", "means node 2 (which has left)"),
    ],
)
def test_a_number_that_could_mean_two_nodes_is_an_id(
    served, capsys, other_id, name, outcome, warning
):
    """A warning names both, also if one of them has left."""
    other = NodeView(other_id, name, "127.0.0.1:7401", "", True, False, "voter", [1], owned_runs=0)
    served.node.others = [other]
    assert main(["nodes", "remove", name, "--no-wait"]) == 0
    assert served.node.removed == [name]
    out, err = capsys.readouterr()
    assert out.startswith(outcome)
    assert warning in err
    assert (f"not node {other_id} (named '{name}')" in err) == bool(warning)


def test_a_removal_that_cannot_be_is_told(
    served: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    """An unknown node is an error; --node stands behind the command that it is for."""
    assert main(["nodes", "remove", "9"]) == 3
    assert "the nodes are: 1 (a), 2 (b)" in capsys.readouterr().err
    assert main(["nodes", "--node", served.url, "remove", "2"]) == 2
    assert "write --node after `remove`" in capsys.readouterr().err
    assert main(["nodes", "leave"]) == 0
    assert served.node.removed == ["1"]
    assert "no other node is available to report the progress" in capsys.readouterr().out


@pytest.mark.sampled
@pytest.mark.parametrize("args", [["list"], ["show", "s"], ["history", "s"], ["status"], ["nodes"]])
def test_json_output_is_json(
    served: Served, args: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    """--json prints one JSON value and nothing else."""
    main(["run", "slow", "--id", "s"])
    capsys.readouterr()
    assert main([*args, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)


def test_history_and_its_export(
    served: Served, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A history is shown a line an event, or written to a file that reads back."""
    main(["run", "order", "--id", "o"])
    assert main(["history", "o", "--local"]) == 0
    shown = capsys.readouterr().out
    assert "CheckpointSet" in shown
    assert "read from node 2" in shown
    (tmp_path / "o.rhx").touch(0o644)
    assert main(["history", "o", "--export", str(tmp_path / "o.rhx")]) == 0
    assert sys.platform == "win32" or (tmp_path / "o.rhx").stat().st_mode & 0o777 == 0o600
    assert len(read_rhx((tmp_path / "o.rhx").read_bytes()).events) == 3
    capsys.readouterr()
    assert main(["history", "o", "--generation", "2"]) == 0
    assert "order version 1, generation 2, 3 events" in capsys.readouterr().out


def test_errors_of_the_node_are_told(served: Served, capsys: pytest.CaptureFixture[str]) -> None:
    """What a node refuses is one line on stderr, and the exit code of its kind."""
    assert main(["show", "none"]) == 3
    assert capsys.readouterr().err == "raftoral: no run none\n"


def test_a_bug_is_one_line_and_no_traceback(
    served: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    """An unexpected error of the node reaches people as a sentence."""
    served.node.failing = ZeroDivisionError("x")
    assert main(["status"]) == 1
    assert "its log has the details" in capsys.readouterr().err


@pytest.mark.long
def test_an_unavailable_node_is_asked_again(
    served: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    """While a leader is being elected the command waits for it."""
    served.node.failing = errors.Unavailable("no leader is known")
    threading.Timer(0.5, setattr, (served.node, "failing", None)).start()
    assert main(["nodes"]) == 0


@pytest.mark.long
def test_output_cut_short_is_no_error(served: Served) -> None:
    """A reader that closes the pipe early causes no complaint."""
    for n in range(300):
        asyncio.run(served.node.start_run("slow", {}, id=f"run-with-a-long-name-{n:04}"))
    done = subprocess.run(
        f"{sys.executable} -m raftoral list --limit 1000 --node {served.url} | head -1",
        shell=True,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0
    assert done.stderr == ""


def test_config_shows_each_setting_and_where_it_comes_from(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    """And refuses, as `start` does, what no node can run with."""
    file = tmp_path / "raftoral.toml"
    file.write_text('zone = "a"\njoin = ["h1:7400", "h2:7400"]\n')
    monkeypatch.setenv("RAFTORAL_CONFIG", str(file))
    monkeypatch.setenv("RAFTORAL_STOP_GRACE", "25")
    assert main(["config", "--name", "n1", "--no-insecure"]) == 0
    shown = {
        line.split()[0]: line.split(maxsplit=1)[1] for line in capsys.readouterr().out.splitlines()
    }
    assert shown["name"].split() == ["n1", "argument"]
    assert shown["insecure"].split() == ["False", "argument"]
    assert shown["stop_grace"].split() == ["25", "environment,", "RAFTORAL_STOP_GRACE"]
    assert shown["join"].split() == ["h1:7400,", "h2:7400", str(file)]
    assert shown["retention"].split() == ["7d", "default"]
    assert main(["config", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["zone"] == {"value": "a", "source": str(file)}
    assert main(["config", "--listen", "0.0.0.0:7400"]) == 2
    assert "is not a loopback address" in capsys.readouterr().err
    assert main(["start", "--stop-grace", "soon"]) == 2
    assert (
        "--stop-grace must be a number of seconds, 0 or more, not 'soon'" in capsys.readouterr().err
    )
