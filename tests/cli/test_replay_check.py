"""`replay-check`: which histories it saves and checks, and what it says of the others."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftoral import CallWorkflow, Compute, Flow, ReceiveSignal, Registry, durable
from raftoral.cli import main
from raftoral.cli.deploy import replay as command
from raftoral.cli.runs import compatibility
from raftoral.testing import World, run, rwf

SOURCE = """
activity warm() -> int

workflow loop version 1 (n: int) -> int {
  if n == 0 {
    compute first = warm()
    restart with (n: 1)
  }
  return n
}
"""
CHECK = ["replay-check", "loop.rwf", "histories"]


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in a folder that has `loop.rwf`."""
    monkeypatch.chdir(tmp_path)
    Path("loop.rwf").write_text(SOURCE)


def save_two_generations() -> None:
    """Save a run that continues as new once."""
    Path("histories").mkdir()
    run(rwf("loop.rwf"), 0, mocks={"warm": 1}).save("histories/loop.rhx")


def test_earlier_generations_are_checked(capsys: pytest.CaptureFixture[str]) -> None:
    """Only the first generation has the step that changes."""
    save_two_generations()
    assert main(CHECK) == 0
    Path("loop.rwf").write_text(SOURCE.replace("compute first", "compute other"))
    assert main(CHECK) == 1
    assert "is incompatible" in capsys.readouterr().out


def test_histories_without_a_workflow_get_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    """A folder may be shared by several checks, so the exit code stays 0."""
    save_two_generations()
    Path("loop.rwf").write_text(SOURCE.replace("workflow loop", "workflow other"))
    assert main(CHECK) == 0
    assert "the histories of loop are not checked" in capsys.readouterr().err


def test_a_history_is_tried_on_an_older_version_only_without_its_own() -> None:
    """A newer version must still replay it."""
    second = SOURCE.replace("version 1", "version 2").replace("compute first", "compute other")
    Path("new.rwf").write_text(second)
    Path("histories").mkdir()
    both = ["replay-check", "loop.rwf", "new.rwf", "histories"]
    run(rwf("new.rwf"), 0, mocks={"warm": 1}).save("histories/new.rhx")
    assert (main(both), main(CHECK)) == (0, 1)
    run(rwf("loop.rwf"), 0, mocks={"warm": 1}).save("histories/old.rhx")
    assert main(both) == 1


def test_a_missing_folder_is_not_mistaken_for_a_file(capsys: pytest.CaptureFixture[str]) -> None:
    """Each error has its own message, and `--fetch` creates no folder with the name of a source file."""
    assert main(CHECK) == 2
    assert "the folder histories does not exist" in capsys.readouterr().err
    assert main(["replay-check", "loop.rwf", "app.py:registry", "--fetch"]) == 2
    assert "give the files first" in capsys.readouterr().err


@durable
def approval() -> Flow[str]:
    """Wait for a signal."""
    return (yield from ReceiveSignal("approved", str))


@durable("loop")
def branching(step: str, activity: str, text: str) -> Flow[str]:
    """Take the step that the input names, then wait for a child."""
    yield from Compute(step, activity, text)
    return (yield from CallWorkflow("child", approval))


def test_fetch_creates_the_folder_and_saves_one_run_of_each_shape(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Steps and activities distinguish runs; arguments and the ids of children do not."""
    world = World(Registry(workflows=[branching, approval]), mocks={"x": 1, "y": 1}, real=True)
    steps = {"r1": ("a", "x"), "r2": ("a", "x"), "r3": ("b", "x"), "r4": ("a", "y")}
    for run_id, (step, activity) in steps.items():
        world.start(branching, step, activity, run_id, run_id=run_id)
    world.run()
    samples = [
        compatibility.Sample(
            world.exported(run_id), 1, SimpleNamespace(waiting_for=world.waits(run_id)[0])
        )
        for run_id in steps
    ]
    world.close()
    monkeypatch.setattr(command, "client", nullcontext)
    monkeypatch.setattr(compatibility, "live_histories", lambda _http, _name: samples)
    assert main([*CHECK, "--fetch"]) == 1  # The file has other steps than the runs.
    saved = [line.split()[1] for line in capsys.readouterr().out.splitlines() if "saved" in line]
    assert saved == ["r1", "r3", "r4"]
    assert len([*Path("histories").glob("*.rhx")]) == 3
