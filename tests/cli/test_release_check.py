"""`replay-check` and `deploy` on Python code."""

import json

import pytest

from raftoral import BlockingNode, DefinitionRefused
from raftoral.cli import main
from raftoral.cli.deploy import release_check
from raftoral.registry.apps import load_app
from raftoral.runtime.definitions.checking import check
from raftoral.runtime.history.rhx import write_rhx
from raftoral.testing import World
from tests.runtime.definitions.editing import (
    HARMLESS,
    RENAMED_STEP,
    SECOND,
    WITH_TOUR,
    write_app,
)
from tests.waiting import until


@pytest.fixture
def app(tmp_path, monkeypatch):
    """Return a function that writes an edited application, and returns its argument."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "histories").mkdir()
    return lambda *edits: f"{write_app(tmp_path, *edits)}:registry"


@pytest.fixture
def save(tmp_path):
    """Return a function that saves a run of an application after its first step."""

    def save_run(spec, run_id):
        registry = load_app(spec)
        world = World(registry, mocks={"quote": {"cents": 5}}, real=True)
        world.start(registry.declared_workflows()[0], "ann", run_id=run_id)
        world.signal(run_id, "ask", 1)
        world.run()
        (tmp_path / f"histories/{run_id}.rhx").write_bytes(write_rhx(world.exported(run_id)))
        world.close()

    return save_run


def start_runs(node, *ids):
    """Take runs past their first step."""
    for run_id in ids:
        node.signal(run_id, "ask", 1, start="stay", input=[run_id])
    until(lambda: all("accept" in node.show(run_id).waiting_for for run_id in ids))


@pytest.mark.long
def test_a_saved_history_replays_on_its_own_version(app, save, capsys):
    """The command says that it has seen no live run."""
    save(app(), "a")
    guarded = {'Compute("quote"': 'Compute("quote" if run_version() < 2 else "offer"'}
    assert main(["replay-check", app(SECOND, guarded), "histories"]) == 0
    assert "has no copy of the live runs" in capsys.readouterr().err
    assert main(["replay-check", app(SECOND, RENAMED_STEP), "histories"]) == 1
    assert "saved history histories/a.rhx would not continue: " in capsys.readouterr().out


@pytest.mark.long
def test_a_saved_history_is_no_live_run(app, save, capsys):
    """It does not keep `since` from rising, and each message names its file."""
    save(app(), "a")
    assert main(["replay-check", app(SECOND, {"since=1": "since=2"}), "histories"]) == 0
    assert "a.rhx is not checked" in capsys.readouterr().err
    assert main(["replay-check", app(RENAMED_STEP), "histories"]) == 1
    assert "a.rhx" in capsys.readouterr().out


def test_the_help_fits_the_edit(app, save, capsys):
    """It offers neither a mark nor a version that would change nothing."""
    save(app(), "a")
    for edit, start in [
        ({'"hello"': '"hi"'}, "write version=2, and keep the old code"),
        ({'activity("quote")': 'activity("price")'}, "if you have renamed its function, pass the"),
        (SECOND | RENAMED_STEP, "if the change is intended, keep the old code"),
        ({"cents": "pence"}, "keep the names and types"),
    ]:
        assert main(["replay-check", app(edit), "histories"]) == 1
        assert f"help: {start}" in capsys.readouterr().out


@pytest.mark.long
def test_fetch_finds_a_workflow_that_the_application_has_lost(app, capsys):
    """Code that may be for other nodes only gets a warning."""
    with BlockingNode(
        load_app(app(WITH_TOUR)), data=":memory:", http="127.0.0.1:0", trust="user", groups=1
    ) as node:
        fetch = ["histories", "--fetch", "--node", node.node.url]
        assert main(["replay-check", app(), *fetch]) == 0
        start_runs(node, "a")
        node.start("tour", id="t")
        assert main(["replay-check", app(), *fetch]) == 1
        assert "run t would not continue" in capsys.readouterr().out
        assert main(["replay-check", app({'"stay"': '"visit"'}), *fetch]) == 0
        assert "tour has live runs" in capsys.readouterr().err


@pytest.mark.long
def test_the_check_gives_up_on_code_that_loops(app, save, capsys, monkeypatch):
    """Otherwise each run would take the whole limit."""
    for module in (check, release_check):
        monkeypatch.setattr(module, "STEP_LIMIT_S", 0.1)
    first = app()
    for run_id in "abcde":
        save(first, run_id)
    looping = app({"    price = ": "    while guest:\n        pass\n    price = "})
    assert main(["replay-check", looping, "histories", "--json"]) == 1
    report = json.loads(capsys.readouterr().out)["stay"]
    assert (len(report["incompatible"]), report["unchecked"]) == (3, 2)


@pytest.mark.long
def test_both_commands_check_all_live_runs(app, tmp_path, capsys):
    """`--fetch` replaces its copy, which then serves offline unless it is damaged."""
    first, renamed = app(), app(SECOND, RENAMED_STEP)
    with BlockingNode(
        load_app(first), data=":memory:", http="127.0.0.1:0", trust="user", groups=2
    ) as node:
        url = ["--node", node.node.url]
        assert main(["replay-check", renamed, "histories", "--fetch", *url]) == 0
        start_runs(node, "a", "b", "c")
        capsys.readouterr()
        assert main(["replay-check", renamed, "histories", "--fetch", "--json", *url]) == 1
        offline = json.loads(capsys.readouterr().out)
        assert [each["run"] for each in offline["stay"]["incompatible"]] == ["a", "b", "c"]
        assert main(["deploy", renamed, "--json", *url]) == 1
        assert json.loads(capsys.readouterr().out)["checks"] == offline
        assert main(["deploy", app(HARMLESS), "--dry-run", *url]) == 0
        outcome, advice = capsys.readouterr().out.splitlines()[-2:]
        assert outcome.startswith("no changes to deploy")
        assert advice == "restart the nodes to release edits of stay"
        assert main(["deploy", app(HARMLESS), *url]) == 0
        assert main(["amend", app(HARMLESS), *url]) == 2
        assert main(["deploy", app(SECOND), "--percent", "10", *url]) == 0
        assert [each.state for each in node.definitions()] == ["active", "draft"]
        node.terminate("a")
        assert main(["replay-check", first, "histories", "--fetch", *url]) == 0
    capsys.readouterr()
    assert main(["replay-check", renamed, "histories"]) == 1
    assert "stay: 0 of 2 runs continue" in capsys.readouterr().out
    copy = tmp_path / "histories/stay.live"
    copy.write_bytes(copy.read_bytes()[:-40])
    assert main(["replay-check", renamed, "histories"]) == 2
    assert "--fetch replaces it" in capsys.readouterr().err


@pytest.mark.long
def test_a_function_that_is_deployed_after_the_start_is_checked_too(app, tmp_path):
    """A refused one does not enter the registry."""
    with BlockingNode(load_app(app()), data=tmp_path / "data", groups=1) as node:
        start_runs(node, "a")
    with BlockingNode(data=tmp_path / "data") as node:
        with pytest.raises(DefinitionRefused, match="run a would not continue"):
            node.deploy(load_app(app(RENAMED_STEP)).workflows["stay", 1])
        node.deploy(load_app(app({"# accepted": "nights += 0"})).workflows["stay", 1])
        node.signal("a", "accept", 1)
        until(lambda: "arrive" in node.show("a").waiting_for)
        assert "nights += 0" in node.definition("stay").source


@pytest.mark.long
def test_a_function_that_was_deployed_after_the_start_is_not_missed_at_the_next(app, tmp_path):
    """The application has yet to deploy it again."""
    tour = load_app(app(WITH_TOUR)).workflows["tour", 1]
    with BlockingNode(load_app(app()), data=tmp_path / "data", groups=1) as node:
        node.deploy(tour)
        node.start("tour", id="t")
    with BlockingNode(load_app(app(HARMLESS)), data=tmp_path / "data") as node:
        node.deploy(tour)
        node.signal("t", "return", 3)
        until(lambda: node.show("t").result == 3)
