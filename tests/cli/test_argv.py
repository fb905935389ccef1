"""Nothing that is typed is dropped, and the shell completes what can be typed."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys

import pytest

from raftoral import BlockingNode
from raftoral.cli import completion, main
from raftoral.cli.serve import start
from tests.docs.site import all_commands

WAITING = """
workflow waiting version 1 (ok: bool) {
  signal go(note: string)
  require ok else "no"
  await go
}
"""


@pytest.fixture(scope="module")
def url():
    """A node with one running, one failed and one terminated run."""
    with BlockingNode(
        data=":memory:", listen="127.0.0.1:0", http="127.0.0.1:0", groups=1, trust="user"
    ) as node:
        node.deploy(WAITING)
        for name, ok in (("a-live", True), ("a-failed", False), ("b-ended", True)):
            node.start_run("waiting", {"ok": ok}, id=name)
        node.terminate("b-ended")
        node.wait("a-failed", 30)
        yield node.url


@pytest.mark.long
def test_no_option_of_any_command_drops_a_value(capsys):
    """Each is repeatable, or a second value is refused before the command runs."""
    checked = 0
    for words, command in all_commands():
        single = [
            p
            for p in command.params
            if p.param_type_name == "option" and not (p.multiple or p.is_flag)
        ]
        for flag in (param.opts[0] for param in single[:3]):
            assert main([*words.split()[1:], flag, "1", f"{flag}=2"]) == 2
            assert f"{flag} takes one value, but was given '1' and '2'" in capsys.readouterr().err
            checked += 1
    assert checked > 100


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("run x -wi{} --input []", "--input takes one value"),
        ("config --dev --no-dev", "--dev takes one value"),
        ("run x --key ann", "--key has no effect without --queue"),
        ("migrate x --from 1 --to 2 --run r --where x", "--where cannot be combined with --run"),
        ("repl a.rwf --demo", "--demo cannot be combined with a target"),
        ("list --attr a=1 --attr a=2", "--attr has two values for a"),
        ("start --bootstrap --peers 127.0.0.1:1", "--bootstrap starts a new cluster"),
    ],
)
@pytest.mark.usefixtures("no_wait_for_node")
def test_what_would_be_ignored_is_refused(line, cause, capsys):
    """With exit code 2, before anything happens."""
    assert main(line.split()) == 2
    assert cause in capsys.readouterr().err


def test_lists_add_up_and_the_original_flags_work(monkeypatch):
    """--peers is --join, --bootstrap is no --join, and the same value twice drops nothing."""
    started = []
    monkeypatch.setattr(start, "_run", lambda found, **_: started.append(start.arguments(found)))
    assert (
        main(
            [
                "start",
                "-l",
                "h:1",
                "--listen",
                "h:1",
                "--peers",
                "a:1,b:1",
                "--join",
                "c:1",
                "--origins",
                "x",
                "--origins",
                "y",
            ]
        )
        == 0
    )
    assert main(["start", "--bootstrap"]) == 0
    joining, first = started
    assert (joining["listen"], joining["join"], joining["origins"]) == (
        "h:1",
        ["a:1", "b:1", "c:1"],
        ["x", "y"],
    )
    assert "join" not in first


def test_several_statuses(url, capsys):
    """Any of them matches, and --where narrows them."""
    words = ["list", "--json", "--node", url, "--status", "failed", "--status", "terminated"]
    for more, ids in (
        ([], {"a-failed", "b-ended"}),
        (["--where", 'id < "b" or id > "z"'], {"a-failed"}),
    ):
        assert main([*words, *more]) == 0
        assert {each["id"] for each in json.loads(capsys.readouterr().out)} == ids


@pytest.mark.long
@pytest.mark.parametrize(
    ("line", "found"),
    [
        ("hi", "history"),
        ("versions ac", "activate"),
        ("list --st", "--status"),
        ("list --status=fa", "failed"),
        ("graph x --format s", "svg"),
        ("run ", "waiting"),
        ("list --name w", "waiting"),
        ("versions show ", "waiting@1"),
        ("cancel --reason x a", "a-failed a-live"),
        ("signal a-live ", "go"),
        ("signal unknown ", ""),
        ("check ", ""),
    ],
)
def test_candidates(line, found, url, monkeypatch):
    """From the commands, and from the node."""
    monkeypatch.setenv("RAFTORAL_NODE", url)
    assert sorted(completion.candidates(line.split(" "))) == found.split()


@pytest.mark.parametrize(
    ("line", "replaced", "printed"),
    [
        ("show n", "n", r"n@9:0\ \$\(x\)"),
        ("show n@9:", "", r"0\ \$\(x\)"),
        ('show "n', "n", r"n@9:0 \$(x)"),
    ],
)
def test_an_id_stays_one_word_in_bash(line, replaced, printed, monkeypatch, capsys):
    """Bash inserts a candidate as it is, in place of what follows the last colon."""
    monkeypatch.setattr(completion, "candidates", lambda _: {"n@9:0 $(x)": ""})
    assert main(["__complete", "bash", f"raftoral {line}", replaced]) == 0
    assert capsys.readouterr().out == f"{printed}\n"


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("bash"), reason="needs bash")
def test_the_script_in_bash():
    """As `raftoral completion bash` prints it."""
    script = """
        python=$1; raftoral() { "$python" -m raftoral "$@"; }
        eval "$(raftoral completion bash)"
        COMP_LINE="raftoral list --status=pa"; COMP_POINT=25
        _raftoral raftoral pa; echo "${COMPREPLY[*]}"
    """
    done = subprocess.run(
        [shutil.which("bash"), "-c", script, "-", sys.executable],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    assert done.stdout == "paused parked\n"
