"""`log`, `save` and `run_twice` cover every generation, and `run_twice` every child."""

import subprocess
import sys

import pytest

from raftoral import CallWorkflow, Checkpoint, ContinueAsNew, Log, Registry, durable
from raftoral.testing import hash_seeds, replay, run, run_twice


def counter(version, first="first"):
    """Return a workflow with three generations, each on the newest version."""

    @durable("counter", version=version, since=version)
    def flow(number: int):
        yield from Log(f"{number} of {version}" if number else first)
        yield from Checkpoint("note", "" if number else first)
        if number < 2:
            yield from ContinueAsNew(number + 1).on_newest()

    return flow


def test_an_earlier_generation_is_logged_saved_and_replayed(tmp_path):
    """The change is in code that the last generation does not execute."""
    tested, path = run(counter(1), 0), tmp_path / "counter.rhx"
    assert tested.log == ["first", "1 of 1", "2 of 1"]
    tested.save(path)
    replay(path, counter(1))
    with pytest.raises(AssertionError, match=r"in generation 0, `note`"):
        replay(path, counter(1, "other"))


def test_each_generation_replays_on_its_own_version(tmp_path):
    """One whose version is no longer there is left out."""
    path = tmp_path / "counter.rhx"
    run(counter(1), 0, children=[counter(2)]).save(path)
    for code in (
        counter(2),
        Registry(workflows=[counter(2)]),
        Registry(workflows=[counter(1), counter(2)]),
    ):
        replay(path, code)
    with pytest.raises(AssertionError, match="in generation 0"):
        replay(path, Registry(workflows=[counter(1, "other"), counter(2)]))


@durable
def parent():
    """Call a child that no other process can load."""
    yield from CallWorkflow("child", "counter", 2)


@pytest.mark.long
def test_a_child_that_cannot_be_loaded_is_left_out_with_a_warning(monkeypatch):
    """Tests define stand-ins for children inside their functions."""
    monkeypatch.setattr(hash_seeds, "HASH_SEEDS", ("1",))
    with pytest.warns(UserWarning, match="the runs of counter are not replayed"):
        assert run_twice(parent, children=[counter(1)]).status == "completed"


SCRIPT = """
from dataclasses import dataclass
from raftoral import CallWorkflow, Checkpoint, ContinueAsNew, Log, durable
from raftoral.testing import hash_seeds, run_twice

@dataclass
class Menu:
    dishes: list[str]

def listed(items):
    return [each for each in items]

@durable
def cook(menu: Menu):
    dishes = listed(frozenset(menu.dishes))  # raftoral: allow RPY38 because the second run must find it
    yield from Checkpoint("dishes", " ".join(dishes))
    if menu.dishes:
        yield from ContinueAsNew(Menu([]))

@durable
def order(menu: Menu):
    yield from CallWorkflow("cook", cook, menu)

hash_seeds.HASH_SEEDS = ("1",)
if {}:
    run_twice(order, Menu([*"abcdefghijkl"]), children=[cook])
"""


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize(
    ("condition", "report"),
    [
        ("__name__ == '__main__'", "history first (run run/0/cook, generation 0)"),
        ("True", "that import calls it again"),
    ],
)
def test_a_script_finds_set_order_in_the_first_generation_of_a_child(
    condition, report, tmp_path, monkeypatch
):
    """A script that calls `run_twice` whenever it is loaded gets an error, and no endless chain of processes."""
    monkeypatch.setenv("PYTHONHASHSEED", "7")
    (tmp_path / "script.py").write_text(SCRIPT.format(condition))
    done = subprocess.run(
        [sys.executable, tmp_path / "script.py"], capture_output=True, text=True, check=False
    )
    assert report in done.stderr
    assert "RuntimeWarning" not in done.stderr
