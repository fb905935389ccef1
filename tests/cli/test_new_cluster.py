"""A new cluster comes up from the repository, and the checks of a release say only what is true."""

import itertools
from contextlib import contextmanager

import pytest

from raftoral import BlockingNode, Registry
from raftoral.cli import main
from raftoral.errors import DefinitionRefused, WorkflowFailed
from raftoral.machines.starts import parked_starts
from raftoral.registry.apps import load_app
from raftoral.runtime.definitions.stand_ins import StandIns
from tests.waiting import until

pytestmark = pytest.mark.long

APP = """
from raftoral import Checkpoint, Flow, Registry, activity, durable, run_version

@durable(OPTIONS)
def settle() -> Flow[int]:
    yield from Checkpoint("STEP", 0)
    return run_version()

@activity("grade")
def grade() -> list[int | str]:
    return [1]

registry = Registry.of(__name__)
"""
_numbers = itertools.count()


class Site:
    """A data folder, on which releases start in turn."""

    def __init__(self, folder, monkeypatch, capsys):
        self.folder, self.monkeypatch, self.capsys = folder, monkeypatch, capsys

    def write(self, text, suffix=".rwf"):
        """Return the path of a new file."""
        (path := self.folder / f"site_{next(_numbers)}{suffix}").write_text(text)
        return str(path)

    def app(self, version, since=1, step="first"):
        """Return the file of a release."""
        return self.write(
            APP.replace("OPTIONS", f"version={version}, since={since}").replace("STEP", step), ".py"
        )

    def caller(self, child, version=1):
        """Return the file of `sale`, which calls a version of `settle`."""
        return self.write(
            f"workflow settle version {child} () -> int\n"
            f"workflow sale version {version} () -> int {{ call n = settle() return n }}\n"
        )

    @contextmanager
    def started(self, app=None):
        """Run a node on a release, or without any code."""
        registry = load_app(app) if app else Registry()
        with BlockingNode(
            registry, data=self.folder / "data", listen="127.0.0.1:0", groups=1
        ) as node:
            self.monkeypatch.setenv("RAFTORAL_NODE", node.node.url)
            yield node

    def run(self, *arguments):
        """Return the exit code of a command, and all that it prints."""
        self.capsys.readouterr()
        return main([*arguments]), "".join(self.capsys.readouterr())


@pytest.fixture
def site(tmp_path, monkeypatch, capsys):
    """Return a `Site` without a cluster."""
    monkeypatch.chdir(tmp_path)
    return Site(tmp_path, monkeypatch, capsys)


def states(node):
    """Return the state of each version of `settle`."""
    return {each.version: each.state for each in node.definitions() if each.name == "settle"}


def retired(first, last):
    """Return the `states` of stand-ins."""
    return dict.fromkeys(range(first, last + 1), "retiring")


@pytest.mark.parametrize(("version", "since", "lowest"), [(3, 1, 1), (5, 4, 4), (30, 1, 10)])
def test_a_first_start_adds_the_earlier_versions_as_retired(site, version, since, lowest):
    """A call of one runs as that version, and other runs take the newest."""
    app = site.app(version, since)
    with site.started(app) as node:
        assert states(node) == retired(lowest, version - 1) | {version: "active"}
        assert site.run("check", site.caller(lowest), "--with", app, "--strict")[0] == 0
        status, printed = site.run("deploy", "--strict", app, site.caller(lowest))
        assert (status, "since=" in printed) == (0, False), printed
        assert (node.run("sale"), node.run("settle")) == (lowest, version)
        node.set_version("settle", version, "retiring")
        with pytest.raises(Exception, match="no version of workflow settle is active"):
            node.run("settle")


def test_a_deploy_that_comes_first_adds_them_too_and_warns_of_the_draft(site):
    """A refused deploy adds nothing."""
    app, caller = site.app(3), site.caller(1)
    with site.started() as node:
        status, printed = site.run("deploy", "--strict", app, caller)
        assert (status, printed.count("warning:"), states(node)) == (1, 1, {})
        assert "sale version 1 calls settle version 1, but that is a draft" in printed
        assert "settle also gets versions 1 to 2, retired" in site.run("deploy", app, caller)[1]
        assert states(node) == retired(1, 2) | {3: "draft"}
    with site.started(app) as node:
        assert (node.run("sale"), node.run("settle")) == (1, 3)
        assert site.run("deploy", "--strict", app, caller)[0] == 0


def test_the_leader_retires_what_a_crashed_node_has_left_as_drafts(site, monkeypatch):
    """It has their code, so it would activate any other draft."""

    async def die(_self):
        pass

    monkeypatch.setattr(StandIns, "retire_drafts", die)
    with site.started(site.app(4)) as node:
        until(lambda: "draft" not in states(node).values())
        assert states(node) == retired(1, 3) | {4: "active"}


def test_other_gaps_stay_and_the_checks_name_the_version_to_call(site):
    """So does a version that is too far below the newest."""
    with site.started(site.app(1)):
        pass
    with site.started(app := site.app(30)) as node:
        assert states(node) == {1: "active", 30: "active"}
        status, printed = site.run("deploy", "--strict", app, site.caller(20))
        assert (status, "call version 30" in printed) == (1, True), printed
        status, printed = site.run("check", site.caller(9), "--with", app, "--strict")
        assert (status, "call version 30" in printed) == (1, True), printed


@pytest.mark.parametrize("mistaken", [5, 24])
def test_a_release_takes_its_number_after_a_mistaken_version_is_removed(site, mistaken):
    """Until then it is refused, as it is on a cluster without stand-ins."""
    with site.started(site.app(mistaken)):
        pass
    with (
        pytest.raises(DefinitionRefused, match=f"version {mistaken} is"),
        site.started(site.app(2)),
    ):
        pass
    with site.started(site.app(mistaken)) as node:
        node.set_version("settle", mistaken, "retiring")
        node.set_version("settle", mistaken, "removed")
    with site.started(site.app(2)) as node:
        assert (node.run("settle"), max(states(node))) == (2, 2)
        app = site.app(4)
        assert site.run("deploy", app, "--percent", "10")[0] == 0
        assert states(node)[4] == "draft"
    with site.started(app) as node:
        assert {each.version: each.share for each in node.definitions()}[4] == 10


def test_a_stand_in_with_runs_becomes_the_release_in_place(site):
    """The history of its run stays readable. A release in `.rwf` gets its number too."""
    with site.started(site.app(5)) as node:
        assert node.run("settle", version=2, id="old") == 2
        node.set_version("settle", 5, "retiring")
        node.set_version("settle", 5, "removed")
    with site.started(site.app(2)) as node:
        assert states(node) == {1: "retiring", 2: "active"}
        assert (node.run("settle"), node.history("old").version) == (2, 2)
        node.deploy("workflow settle version 3 () -> int { return 33 }")
        assert node.run("settle") == 33


def test_completed_runs_that_do_not_replay_stop_only_the_release_of_the_edit(site):
    """Afterwards they are a note. A further edit, or a rollback of the nodes, brings the warning back."""
    first, edited = site.app(1), site.app(1, step="second")
    with site.started(first) as node:
        node.run("settle")
        assert site.run("deploy", "--strict", edited)[0] == 1
    with site.started(edited):
        status, printed = site.run("deploy", "--strict", edited)
        assert (status, "note: the code does not replay 1 completed run" in printed) == (0, True), (
            printed
        )
        assert site.run("deploy", "--strict", site.app(1, step="third"))[0] == 1
    with site.started(first):
        assert site.run("deploy", "--strict", edited)[0] == 1


def test_replay_check_counts_its_own_files_as_callers(site):
    """Without the file, it advises a higher `since`."""
    with site.started(site.app(1)):
        pass
    with site.started(app := site.app(2)):
        assert "since=2" in site.run("replay-check", app, "histories", "--fetch")[1]
        assert "since=2" not in site.run("replay-check", app, site.caller(1), "histories")[1]


def test_a_strict_removal_keeps_a_version_that_is_still_called(site):
    """Without the option, the warning comes before the removal."""
    with site.started(site.app(3)) as node:
        site.run("deploy", site.caller(1))
        status, printed = site.run("versions", "remove", "settle@1", "--strict")
        assert (status, "sale@1" in printed, node.run("sale")) == (1, True, 1)
        assert site.run("versions", "remove", "settle@2", "--strict")[0] == 0
        assert [*states(node)] == [1, 3]


def test_a_deploy_compares_the_activities_of_the_nodes(site):
    """A difference that may not matter is only a warning."""
    text = "activity grade() -> list<int> timeout 5s idempotent\nworkflow w version 1 () { compute grade() }\n"
    with site.started(site.app(1)):
        status, printed = site.run("deploy", "--strict", site.write(text))
        assert (status, "[RWF0708]" in printed) == (1, True), printed
        allowed = f"# raftoral: allow RWF0708 because it returns numbers here\n{text}"
        assert site.run("deploy", "--strict", site.write(allowed))[0] == 0


def test_show_names_the_fork_for_an_awaited_child_that_never_started(site, monkeypatch):
    """Release 1.2 has recorded such refusals, and a retry would read the same one again."""
    monkeypatch.setattr(parked_starts, "command_for", lambda *_: None)
    text = "workflow late version 1 () -> int\nworkflow w version 1 () -> int {\n"
    with site.started() as node:
        site.run("deploy", site.write(text + "start id = late() await late(id) as n return n }"))
        with pytest.raises(WorkflowFailed, match="StartRefused"):
            node.run("w", id="w")
        printed = site.run("show", "w")[1]
        assert ("raftoral fork w" in printed, "raftoral retry w" in printed) == (True, False)


SHIPPING = """
from enum import Enum
from raftoral import Flow, Registry, durable

class Speed(Enum):
    SLOW = "Slow"
    MORE

@durable
def ship(speed: Speed) -> Flow[str]:
    yield from ()
    return speed.value

@durable
def wrap(gift: bool) -> Flow[bool]:
    yield from ()
    return gift

registry = Registry.of(__name__)
"""
EXPRESS = """
enum Speed { Slow Fast }
workflow ship version 1 (speed: Speed) -> string
workflow express version 1 () -> string { call how = ship(Speed.Fast) return how }
"""
MISTAKEN = """
workflow wrap version 1 (gift: string) -> bool
workflow present version 1 () -> bool { call done = wrap("yes") return done }
"""


def test_a_caller_that_needs_an_edit_in_place_waits_for_the_restart(site):
    """A restart is advised only while the nodes lack the edit, and only for the calls that it repairs."""
    old = site.write(SHIPPING.replace("MORE", ""), ".py")
    new = site.write(SHIPPING.replace("MORE", 'FAST = "Fast"'), ".py")
    express, mistaken = site.write(EXPRESS), site.write(MISTAKEN)
    with site.started(old):
        status, printed = site.run("deploy", "--strict", old)
        assert (status, "restart" in printed) == (0, False), printed
        status, printed = site.run("deploy", "--strict", new, express)
        assert (status, "restart the nodes first" in printed) == (1, True), printed
        printed = site.run("deploy", "--dry-run", new, express, mistaken)[1]
        (advice,) = (line for line in printed.splitlines() if "; restart the nodes first" in line)
        assert "`Fast`" in advice
        assert (
            "restart the nodes to release edits of ship" in site.run("deploy", "--dry-run", new)[1]
        )
    with site.started(new) as node:
        status, printed = site.run("deploy", "--strict", new, express)
        assert (status, "restart" in printed) == (0, False), printed
        node.start("express", id="e")
        assert node.wait("e", 30).result == "Fast"
