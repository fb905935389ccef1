"""`check`, `deploy`, `amend` and `versions` report the calls between workflows that may fail."""

import json
import re

import pytest

from raftoral import Client, DefinitionRefused
from raftoral.advice import slips
from raftoral.cli import main
from raftoral.errors import Unavailable
from raftoral.system.assets import asset
from tests.cli.calls import APP, NOTICE
from tests.cli.calls import library as library

pytestmark = pytest.mark.long

CALLER = """
workflow CHILD version 1 (patron: string, cents: int) -> string takes { signal waive() }

workflow NAME version 1 () {
  signal go()
  await go
  call CHILD("ann", 5)
  start other = CHILD("bob", 0)
  send CHILD(other).waive()
}
"""
SLIPS = {
    "name": ("CHILD", "CHILDs", "no such workflow"),
    "version": ("CHILD version 1", "CHILD version 2", "only version 1"),
    "parameter": ("patron:", "patron_id:", "patron_id"),
    "type": ("cents: int", "cents: decimal", "`input.cents` is `decimal`"),
    "result": ("-> string", "-> int", "`result` is `int`"),
    "message": ("waive", "forgive", "takes no signal `forgive`"),
}


def caller(name, child, slip=None):
    """Return the source of a caller."""
    old, new, _ = SLIPS[slip] if slip else ("", "", "")
    text = CALLER.replace(old, new).replace("NAME", name).replace("CHILD", child)
    return text.replace(", 5)", ", 5.5)").replace(", 0)", ", 0.0)") if slip == "type" else text


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("child", ["fine", "notice"])
def test_each_slip_is_reported_before_a_run_meets_it(library, child):
    """A difference is refused on every path. A missing child is a warning, since the call waits for it."""
    for slip in (None, *SLIPS):
        name, text = f"loan_{slip}".lower(), SLIPS[slip][2] if slip else "no such text"
        source, is_missing = caller(name, child, slip), slip in ("name", "version")
        file, is_refused = library.write(source), bool(slip) and not is_missing
        for command in (
            ("check", file, library.notice, "--with", library.app),
            ("deploy", file, "--dry-run"),
        ):
            code, printed = library.run(*command)
            assert (code, text in printed) == (is_refused, bool(slip)), printed
            assert library.run(*command, "--strict")[0] == bool(slip)
        if is_refused:
            with pytest.raises(DefinitionRefused, match=re.escape(text)):
                library.node.deploy(source)
            assert name not in {each.name for each in library.node.definitions()}
            continue
        with slips.capture() as warnings:
            library.node.deploy(source)
        assert any(text in each.message for each in warnings) == is_missing


def test_a_child_in_the_same_deploy_is_compared_with_its_new_code(library):
    """The nodes still have the old function, or none."""
    edited = library.write(APP.replace("def fine", "def fee"), ".py")
    assert (
        "calls fee version 1, but `"
        not in library.run("deploy", edited, library.write(caller("a", "fee")), "--dry-run")[1]
    )
    wrong = library.write(caller("a", "fee", "result"))
    assert (
        library.run("deploy", edited, wrong, "--dry-run")[1].count(
            "calls fee version 1, but `result`"
        )
        == 1
    )


@pytest.mark.parametrize(
    ("edit", "text"),
    [
        (
            ("@durable", "@durable(version=2, since=2)"),
            "does not serve that version, so those runs would park; keep since=1",
        ),
        (
            ("Flow[str]", "Flow[int]"),
            "`result` is `string` in the contract, and `int` in the workflow",
        ),
        (("def fine", "def fee"), "does not serve that version"),
        (('"waive"', '"forgive"'), "takes no signal `waive`"),
    ],
)
def test_a_release_is_compared_with_its_deployed_callers(library, edit, text):
    """Each is named once, with its live runs."""
    library.node.deploy(caller("loan", "fine"))
    for run_id in "ab":
        library.node.start("loan", id=run_id)
    assert library.run("deploy", library.app, "--dry-run", "--strict")[0] == 0
    edited = library.write(APP.replace(*edit), ".py")
    for command in (
        ("deploy", edited, "--dry-run"),
        ("replay-check", edited, "histories", "--fetch"),
    ):
        printed = library.run(*command)[1]
        lines = [line for line in printed.splitlines() if text in line]
        assert any("loan version 1 (2 live runs)" in line for line in lines), printed
        assert len(lines) == len({*lines})


def test_a_caller_in_the_same_deploy_keeps_its_version_in_use(library):
    """Without it, the note advises ``since=2``."""
    edited = library.write(APP.replace("@durable", "@durable(version=2)"), ".py")
    assert library.run("versions", "retire", "fine@1")[0] == 0
    assert "since=2" in library.run("deploy", edited, "--dry-run")[1]
    loan = library.write(caller("loan", "fine"))
    assert "since=2" not in library.run("deploy", edited, loan, "--dry-run")[1]


def test_a_token_that_reads_suffices_for_the_calls_of_a_replay_check(library, monkeypatch):
    """CI has no other."""
    library.node.deploy(caller("loan", "fine"))
    monkeypatch.setenv("RAFTORAL_TOKEN", library.node.create_token(["read", "values"]))
    assert "warning" not in library.run("replay-check", library.app, "histories", "--fetch")[1]


def test_a_version_that_changes_or_goes_names_its_callers(library):
    """A caller without a share counts while it has live runs."""
    library.node.deploy(caller("loan", "notice"))
    library.node.start("loan", id="a")
    library.node.deploy("workflow loan version 2 () { log 1 }")
    assert "notice@1 is called by loan@1 (1 live run)" in library.run("versions")[1]
    listed = json.loads(library.run("versions", "--name", "notice", "--json")[1])
    assert [each["live_runs"] for each in listed[0]["called_by"]] == [1]
    amended = library.write(NOTICE.replace("cents: int)", "cents: int, branch: string)"))
    code, printed = library.run("amend", amended, "--breaking")
    assert code == 0
    assert (
        "loan version 1 (1 live run) calls notice version 1, but `input.branch` is in the workflow"
        in printed
    )
    assert (
        "loan@1 (1 live run) still calls notice@1"
        in library.run("versions", "retire", "notice@1")[1]
    )
    code, printed = library.run("versions", "remove", "notice@1")
    assert code == 0
    assert "loan@1 (1 live run) fails when it has to start notice@1" in printed
    library.node.terminate("a")
    assert library.node.callers() == []


def test_a_failed_check_of_the_calls_stops_no_command(library, monkeypatch):
    """The warning says why it failed."""

    def fail(*_arguments):
        raise Unavailable("group 3 has no leader")

    for method in "check_calls", "callers":
        monkeypatch.setattr(Client, method, fail)
    for command in ["deploy", library.write(caller("loan", "notice"))], ["versions"]:
        code, printed = library.run(*command)
        assert (code, "group 3 has no leader" in printed) == (0, True)
    assert "notice@1 is called by loan@1\n" in printed


def test_check_finds_a_target_in_the_files_of_the_project(library):
    """A contract for an earlier version passes, since the cluster may still have that."""
    (library.folder / "pyproject.toml").write_text(
        f"[tool.raftoral]\nworkflows = {library.notice!r}\n"
    )
    assert "RWF0707" in library.run("check", library.write(caller("a", "notice", "result")))[1]
    (library.folder / library.notice).write_text(NOTICE.replace("version 1", "version 2"))
    assert (
        "RWF0707"
        not in library.run("check", library.write(caller("a", "notice")), "--with", library.app)[1]
    )


def test_the_shipped_workflows_draw_no_warning(capsys):
    """Their contracts match each other."""
    assert main(["check", str(asset("workflows")), "--strict"]) == 0, capsys.readouterr()
