"""A command line from another tool is refused, with the one to type instead."""

import shlex
from pathlib import Path

import pytest

from raftoral.cli import main


@pytest.mark.parametrize(
    ("typed", "advice"),
    [
        ("status r-1 --json", "type: raftoral show r-1 --json"),
        ("result 'r 1'", "type: raftoral show 'r 1'"),
        ("logs r-1 -f", "type: raftoral history r-1 -f"),
        ("start trip", "type: raftoral run trip"),
        ("start trip plan", "type: raftoral run trip --input @plan"),
        ("start app.py", "type: raftoral start --app app.py"),
        ("run trip plan --id r-1", "type: raftoral run trip --input @plan --id r-1"),
        ("run trip '[1, 2]'", "type: raftoral run trip --input '[1, 2]'"),
        ("run trip --input plan", "write --input @plan"),
        ("signal r-1 go '{\"a\": 1}'", "type: raftoral signal r-1 go --payload '{\"a\": 1}'"),
        ("update r-1 add 3", "type: raftoral update r-1 add --payload 3"),
        ("signal r-1 go -p other.json", "write --payload @other.json"),
        ("start --dta x", "No such option: --dta"),
    ],
)
def test_a_habit_gets_the_right_command(typed, advice, tmp_path, monkeypatch, capsys):
    """The other words are kept and quoted. No node is asked."""
    monkeypatch.chdir(tmp_path)
    Path("plan").write_text("{}")
    assert main(shlex.split(typed)) == 2
    assert advice in capsys.readouterr().err
