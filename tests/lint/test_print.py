"""The built-in `print` is a warning, and a refusal names its cause."""

import json
import runpy
import sys

import pytest

from raftoral import Registry
from raftoral.cli import main
from raftoral.errors import DefinitionRefused
from raftoral.testing import run

SOURCE = """
import sys
from pydantic import BaseModel, Field
from raftoral import Log, Sleep, durable

def noisy():
    print("default")
    return 1

class Seat(BaseModel):
    row: int = Field(default_factory=lambda: noisy())

@durable
def greet():
    {}
    yield from Log("done")
    return 1
"""


@pytest.fixture
def greet(tmp_path, monkeypatch):
    """Return a function from a statement to a workflow that has it."""

    def greet(statement):
        (file := tmp_path / "greeting.py").write_text(SOURCE.format(statement))
        return runpy.run_path(str(file))["greet"]

    monkeypatch.setattr(sys, "path", [*sys.path])
    yield greet
    sys.modules.pop("greeting", None)


@pytest.mark.long
def test_print_stops_neither_a_node_nor_a_run(greet, caplog, capsys, tmp_path):
    """Registration logs the warning. A default may print too, and a command's JSON stays valid."""
    workflow = greet('print("hello", Seat().row)')
    assert Registry(workflows=[workflow]).workflows
    assert "warning[RPY12]: `print` writes its output again on every replay" in caplog.text
    tested = run(workflow)
    assert tested.result == 1
    assert "hello 1\n" in capsys.readouterr().out
    tested.save(export := str(tmp_path / "run.rhx"))
    assert main(["replay", export, "--app", str(tmp_path / "greeting.py"), "--json"]) == 0
    output = capsys.readouterr()
    assert json.loads(output.out)
    assert "hello 1\n" in output.err


@pytest.mark.long
@pytest.mark.parametrize(
    ("statement", "heading"),
    [
        ('print("hello", file=sys.stderr)', "is not deterministic"),
        ('sys.stdout.write("hello")', "is not deterministic"),
        ('print("hello"); yield from Sleep(5)', "breaks a rule of workflow code"),
    ],
)
def test_a_refusal_names_its_cause(greet, statement, heading):
    """Other output is still refused."""
    with pytest.raises(DefinitionRefused, match=f"^workflow greet version 1 {heading}"):
        Registry(workflows=[greet(statement)])
