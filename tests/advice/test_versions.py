"""The advice about deploying, amending, migrating and retrying reaches its goal."""

import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftoral.console import actions
from raftoral.registry.apps import load_app, load_file
from raftoral.runtime.definitions.checking.admission import LISTED_RUNS_MAX
from raftoral_repl.opening import run_of_test
from tests.advice.following import cli, follow, refusal, stopping
from tests.waiting import until

pytestmark = pytest.mark.long

CLAIM = """
error Broken
fn broken(n: int) -> int {{ require n < 0 else Broken() return n }}
workflow claim version {} (n: int) -> int {{
  signal approved()
  if n > 9 {{ await approved }}
  return {}
}}
"""
FILE = "'my claim.rwf'"


def write(version, result="n"):
    """Write a workflow that waits if its input is above 9."""
    Path("my claim.rwf").write_text(CLAIM.format(version, result))


def deploy(version, result="n", options=""):
    """Deploy that workflow, and return the report."""
    write(version, result)
    return cli(f"deploy {FILE} {options}")


def ended(node, *ids):
    """Start runs that do not wait, and return their last view."""
    return [node.wait(node.start("claim", 1, id=each).id, 60) for each in ids][-1]


def test_a_first_workflow_is_deployed_and_activated(start):
    """From an unknown name, through a retired version, to a result."""
    node = start()
    write(1)
    follow(
        cli("run claim", 3), "runtime/definitions/deploying.py: deploy FILE", FILE="my claim.rwf"
    )
    cli("versions retire claim@1")
    follow(cli("run claim", 3), "runtime/definitions/deploying.py: versions activate VALUE@VALUE")
    assert ended(node, "first").result == 1
    deploy(2)
    ended(node, "second")
    cli("versions retire claim@1")
    listed = follow(
        cli("versions remove claim@1", 4),
        "runtime/definitions/versions.py: list --name VALUE --version VALUE",
    )
    assert ("first" in listed, "second" in listed) == (True, False)


def test_a_file_is_tried_without_a_node(start):
    """`run` and `lint` each name the command that takes it."""
    start()
    write(1)
    said = follow(cli(f"run {FILE}", None), "cli/runs/starting.py: repl VALUE", stdin="1 + 41\n")
    assert "42" in said
    assert "no " in follow(cli(f"lint {FILE}", 2), "cli/develop/lint.py: check VALUE")


def test_failed_runs_continue_on_the_fix(start):
    """One by one, and in bulk."""
    node = start()
    deploy(1, "broken(n)")
    ended(node, "a a", "b", "c", "d")
    shown = cli("show 'a a'")
    assert "Broken" in follow(shown, "cli/runs/inspecting.py: repl VALUE", stdin="history\n")
    deploy(2)
    follow(cli("show 'a a'"), "interface/explanations.py: retry VALUE --version VALUE")
    refused = cli("migrate claim --from 1 --to 2 --run b", 1)
    follow(refused, "cli/deploy/versions.py: retry VALUE --version VALUE")
    moved = cli("migrate claim --from 1 --to 2").replace(" --dry-run", "")
    follow(moved, "interface/explanations.py: bulk retry --where VALUE --version VALUE")
    assert [node.wait(each, 60).result for each in ("a a", "b", "c", "d")] == [1] * 4


def test_failed_runs_continue_on_amended_code(start):
    """A deploy of the edit leads there too."""
    node = start()
    deploy(1, "broken(n)")
    ended(node, "a", "b")
    write(1, "n + 1")
    follow(cli(f"deploy {FILE}", None), "cli/deploy/deployed_versions.py: amend", FILE)
    write(1, "n + 2")
    amended = cli(f"amend {FILE}").replace(" --dry-run", "")
    follow(cli("show a"), "interface/explanations.py: retry VALUE")
    follow(amended, "interface/explanations.py: bulk retry --where VALUE")
    assert [node.wait(each, 60).result for each in "ab"] == [3, 3]


def test_a_refused_retry_names_the_ways_to_other_code(start):
    """The workflow's own code has failed the run."""
    node = start()
    deploy(1, "broken(n)")
    ended(node, "a", "b")
    refused = cli("retry a", None), cli("retry b", None)
    deploy(2)
    follow(refused[0], "runtime/control/retry/refusals.py: retry VALUE --version N", N=2)
    write(1)
    follow(refused[1], "runtime/control/retry/refusals.py: amend", FILE)
    cli("retry b")
    assert [node.wait(each, 60).result for each in "ab"] == [1, 1]


def test_a_parked_run_continues_on_amended_code(start):
    """Its caller, `show` and a deploy from Python all name the command."""
    node = start()
    deploy(1, "7 % (n - 1) + 7 % (n - 2) + 7 % (n - 3)")
    caller = refusal(node.run, "claim", 1, id="1", timeout=60)
    write(1, "7 % (n - 2) + 7 % (n - 3)")
    follow(caller, "interface/waiting_callers.py: amend FILE", FILE="my claim.rwf")
    assert node.wait("1", 60).status == "completed"
    refusal(node.run, "claim", 2, id="2", timeout=60)
    write(1, "7 % (n - 3)")
    follow(cli("show 2"), "interface/explanations.py: amend FILE", FILE="my claim.rwf")
    assert node.wait("2", 60).status == "completed"
    refusal(node.run, "claim", 3, id="3", timeout=60)
    write(1)
    follow(refusal(node.deploy, CLAIM.format(1, "n")), "registry/catalog_changes.py: amend", FILE)
    assert node.wait("3", 60).result == 3


def test_live_runs_move_to_the_active_version(start):
    """Forwards after a deploy, and back after a rollback."""
    node = start()
    deploy(1)
    node.start("claim", 10, id="live")
    deploy(2)
    cli("migrate claim --from 1 --to 2")
    follow(deploy(1), "cli/deploy/deployed_versions.py: versions activate VALUE@VALUE")
    assert ended(node, "new").version == 1
    back = cli("versions activate claim@1")
    follow(back, "cli/deploy/versions.py: migrate VALUE --from VALUE --to VALUE")
    assert node.show("live").version == 1
    cli("versions activate claim@2")
    refused = cli("retry live --version 2", 4)
    follow(refused, "runtime/control/retry/retry_and_fork.py: migrate", "claim --from 1 --to 2")
    assert node.show("live").version == 2
    deploy(3)
    dry = cli("migrate claim --from 2 --to 3 --dry-run", 2)
    assert "is compatible" in follow(
        dry, "cli/deploy/versions.py: replay-check --fetch --verdict FILE", FILE="my claim.rwf"
    )


def test_a_preview_opens_a_run_that_differs(start):
    """On the new code."""
    node = start()
    deploy(1)
    ended(node, "a a")
    report = deploy(2, "n + 41", "--dry-run")
    previewed = follow(report, "cli/deploy/report.py: versions preview", FILE)
    entered = "continue\n"
    assert "42" in follow(previewed, "cli/deploy/preview.py: repl VALUE --on VALUE", stdin=entered)


def test_a_canary_is_watched_and_rolled_back(start):
    """Each report leads to the next."""
    node = start()
    deploy(1)
    deployed = deploy(2, "broken(n)", "--percent 99 --max-failed 5% --min-runs 2")
    again = deploy(2, "broken(n)", "--percent 50")
    ended(node, "a")
    compared = follow(deployed, "cli/deploy/report.py: versions compare VALUE", code=5)
    assert "Broken" in follow(compared, "cli/deploy/canary.py: repl VALUE", stdin="history\n")
    ended(node, "b")
    until(lambda: node.attention().rollbacks)
    assert "Broken" in follow(cli("attention"), "cli/runs/top.py: versions compare VALUE", code=1)
    follow(again, "cli/deploy/report.py: versions activate", "claim@2 --percent 50")
    *_, back = actions.of_canary(node.compare_versions("claim"), "active")
    follow(f"`{back.command}`", "console/actions.py: versions activate VALUE@VALUE")
    assert ended(node, "c").version == 1


def test_a_schedule_in_a_file_becomes_a_real_one(start):
    """And a file that is no bundle is replaced by one."""
    node = start()
    text = "workflow nightly version 1 () -> int {{\n{}  return 1\n}}\n"
    Path("n.rwf").write_text(text.format('  schedule "0 0 * * *"\n'))
    checked = cli("check n.rwf", 1)
    node.deploy(text.format(""))
    follow(
        checked,
        'lang/recovery/habits.py: schedules put NAME WORKFLOW --when "0 0 * * *"',
        NAME="night",
        WORKFLOW="nightly",
    )
    trigger, _ = actions.of_schedule(node.schedule("night"))
    run = follow(f"`{trigger.command}`", "console/actions.py: schedules VALUE VALUE")
    assert node.wait(run.strip(), 60).result == 1


FLOW = """
from raftoral import ReceiveSignal, Registry, durable
@durable(version={}, since={})
def flow():
    return (yield from ReceiveSignal("go", int))
registry = Registry.of(flow)
"""


def release(version, since):
    """Return the registry of a Python workflow that serves some versions."""
    file = Path(f"release_{version}_{since}.py")
    file.write_text(FLOW.format(version, since))
    return load_app(f"{file}:registry")


def test_the_runs_of_a_dropped_version_are_moved_first(start):
    """The refused release has not deployed the version that they move to."""
    with stopping(start(registry=release(1, 1))) as node:
        node.start("flow", id="r")
    last = release(2, 2)
    refused = refusal(start, registry=last)
    assert "keep since=1" in refused
    with stopping(start(registry=release(2, 1))):
        follow(
            refused, "runtime/definitions/checking/check.py: migrate VALUE --from VALUE --to VALUE"
        )
    node = start(registry=last)
    node.signal("r", "go", 3)
    assert node.wait("r", 60).result == 3


def test_a_bundle_is_exported(start):
    """The file that was given was none."""
    start()
    deploy(1)
    Path("all.bundle").write_text("none")
    refused = cli("deploy all.bundle", 2)
    follow(refused, "registry/bundles.py: versions export", "claim@1 --to new.bundle")
    cli("deploy new.bundle")


def test_a_delayed_run_leaves_a_retired_version(start):
    """`attention` has the command for all such runs."""
    node = start()
    deploy(1)
    node.start_run("claim", [1], id="later", delay="1h")
    deploy(2)
    cli("versions retire claim@1")
    [cause] = until(lambda: node.attention().causes)
    follow(cause.message, "runtime/visibility/counts.py: bulk migrate --where VALUE --to VALUE")
    assert node.show("later").version == 2


def test_a_run_that_its_own_code_has_failed_is_forked(start):
    """The fork takes the fix."""
    node = start()
    deploy(1, "broken(n)")
    ended(node, "a")
    refused = cli("retry a", None)
    deploy(2)
    follow(refused, "runtime/control/retry/refusals.py: fork", "a --at 1 --id b --version 2")
    assert node.wait("b", 60).result == 1


def test_a_rollback_of_python_code_is_completed(start):
    """The newer version retires, and its run moves back."""
    with stopping(start(registry=release(1, 1))):
        pass
    with stopping(start(registry=release(2, 1))) as node:
        node.start("flow", id="r")
    node = start(registry=release(1, 1), allow_incompatible_runs=True)
    follow(cli("versions"), "interface/canary_views.py: versions retire VALUE@VALUE")
    assert node.definitions()[1].state != "active"
    reason = until(lambda: node.show("r").reason)
    follow(reason, "registry/loader.py: migrate VALUE --from VALUE --to VALUE")
    node.signal("r", "go", 3)
    assert node.wait("r", 60).result == 3


def test_a_deploy_without_the_code_of_live_runs_moves_them(start):
    """The node still has both versions."""
    with stopping(start(registry=release(1, 1))) as node:
        node.start("flow", id="r")
    node = start(registry=release(2, 1))
    steps(1)
    warned = cli("deploy steps_1.py:registry --dry-run", None)
    follow(
        warned, "cli/deploy/deployed_versions.py: migrate VALUE --from VALUE --to VALUE", VERSION=2
    )
    assert node.show("r").version == 2


def test_a_run_that_a_schedule_waits_for_is_migrated(start):
    """A fork cannot replace it."""
    node = start(dev=True)
    deploy(1)
    cli("schedules put s claim --when @daily --input '[10]'")
    cli("advance-clock 1d")
    [run] = until(node.list)
    deploy(2)
    refused = cli(f"fork {run.id} --at 1 --replace --version 2", 2)
    follow(refused, "runtime/control/retry/fork_refusals.py: migrate", "claim --from 1 --to 2")
    assert node.show(run.id).version == 2


def test_the_debugger_leads_to_a_run_and_to_a_deploy(start):
    """A file has no test, and a script may not deploy."""
    node = start()
    deploy(1)
    ended(node, "a")
    write(1, "n + 41")
    said = refusal(run_of_test, "my claim.rwf")
    assert "42" in follow(
        said, "repl/raftoral_repl/opening.py: repl RUN --on VALUE", RUN="a", stdin="continue\n"
    )
    write(2)
    Path("script").write_text("deploy\n")
    follow(
        cli(f"debug {FILE} --script script", None),
        "repl/raftoral_repl/commands/draft.py: deploy",
        FILE,
    )
    assert ended(node, "b").version == 2


STEPS = """
from raftoral import Compute, ReceiveSignal, Registry, activity, durable
@activity("advice.double")
def double(n: int) -> int:
    return 2 * n
@durable
def steps():
    yield from Compute("first", double, {})
    yield from ReceiveSignal("go")
registry = Registry.of(steps)
"""


def steps(argument):
    """Return the registry of a workflow whose first step has this argument."""
    Path(f"steps_{argument}.py").write_text(STEPS.format(argument))
    return load_app(f"steps_{argument}.py:registry")


@pytest.mark.release
def test_a_refused_release_leads_to_its_reasons(start, monkeypatch):
    """The refusal omits encrypted values and some runs."""
    cli("keys create keys")
    ids = [f"r{number}" for number in range(LISTED_RUNS_MAX + 1)]
    with stopping(start(registry=steps(1), encryption="keys")) as node:
        for each in ids:
            node.start("steps", id=each)
        until(lambda: all(each.events == 2 for each in node.list()))
    refused, files = (
        refusal(start, registry=steps(7), encryption="keys"),
        "steps_7.py:registry saved",
    )
    monkeypatch.setenv(re.search(r"RAFTORAL_\w+", refused)[0], "keys")
    with stopping(start(registry=steps(1), encryption="keys")):
        said = follow(
            refused,
            "runtime/definitions/checking/admission.py: replay-check --fetch",
            files,
            code=1,
        )
        assert "`first` is called with different arguments" in said
        said = follow(
            refused, "runtime/definitions/checking/reports.py: replay-check --fetch", files, code=1
        )
        assert all(f"run {each} " in said for each in ids)


def test_a_run_that_diverges_is_replayed_from_its_export(start):
    """Its code reads a list, which has changed by the restart."""
    Path("listed.py").write_text(STEPS.format("LIST[0]") + "LIST = [1]\n")
    module = load_file(Path("listed.py"))
    with stopping(start(registry=module.registry)) as node:
        node.start("steps", id="r")
        until(lambda: node.show("r").events == 2)
    module.LIST[0] = 7
    node = start(registry=module.registry)
    node.signal("r", "go")
    reason = until(lambda: node.show("r").reason)
    steps(7)
    follow(reason, "runtime/execution/replays/replay_errors.py: history VALUE --export run.rhx")
    app = "--app steps_7.py:registry"
    assert "double(7)" in follow(
        reason, "runtime/execution/replays/replay_errors.py: replay run.rhx", app, code=1
    )


def test_a_queue_of_a_deployed_file_gets_limits(start):
    """The warning of its deploy names the command."""
    node = start()
    Path("q.rwf").write_text(
        "workflow part version 1 () -> int { return 3 }\n"
        'workflow all version 1 () -> int {\n  call n = part() limit "slow"\n  return n\n}\n'
    )
    follow(cli("deploy q.rwf"), "registry/queue_names.py: queues set", "slow --concurrency 1")
    assert node.run("all", timeout=60) == 3


def test_another_version_gets_the_correction_of_a_shared_file(start):
    """It is amended from its stored source."""
    node = start()
    text = 'import "lib.rwf" as lib\nworkflow {} version 1 () -> int {{ return lib.rate() }}\n'
    Path("lib.rwf").write_text("fn rate() -> int { return 1 }\n")
    for each in "ab":
        Path(f"{each}.rwf").write_text(text.format(each))
    cli("deploy a.rwf b.rwf")
    Path("lib.rwf").write_text("fn rate() -> int { return 3 }\n")
    Path("stored.rwf").write_text(
        follow(cli("amend a.rwf"), "cli/deploy/amend.py: versions show VALUE")
    )
    cli("amend stored.rwf")
    assert node.run("b", timeout=60) == 3


def test_the_errors_of_an_imported_workflow_are_shown(folder):
    """A test of another file runs it."""
    Path("lib.rwf").write_text("workflow gate version 1 () -> int { return typo }\n")
    Path("w.rwf").write_text(
        'import "lib.rwf" as lib\nworkflow w version 1 () { call n = lib.gate() }\n'
        'test "t" for w {\n  mock lib.gate real\n}\n'
    )
    assert "typo" in follow(
        cli("check w.rwf", 1), "lang/check/real_children.py: check VALUE", code=1
    )


def test_a_failed_run_whose_retry_is_not_refused_is_amended(start, monkeypatch):
    """The refusal would otherwise take the place of this advice."""
    monkeypatch.setattr(
        "raftoral.runtime.control.retry.refusals.explain_own_failure", lambda *_, **__: ""
    )
    node = start()
    deploy(1, "broken(n)")
    ended(node, "r")
    write(1)
    follow(cli("show r"), "interface/explanations.py: amend", FILE)
    cli("retry r")
    assert node.wait("r", 60).result == 1


def test_the_errors_beside_an_imported_workflow_are_shown(folder):
    """They are in a test of its file, so only a run of the importing test meets them."""
    Path("lib.rwf").write_text(
        'workflow gate version 1 () -> int { return 3 }\ntest "own" for typo {}\n'
    )
    Path("w.rwf").write_text(
        'import "lib.rwf" as lib\nworkflow w version 1 () { call n = lib.gate() }\n'
        'test "t" for w {\n  mock lib.gate real\n}\n'
    )
    assert "typo" in follow(cli("test w.rwf", None), "testing/blocks.py: check VALUE", code=1)


def test_a_run_that_the_node_or_mocks_cannot_replay_is_opened(start, monkeypatch):
    """The debugger takes one that is too slow for the console, and `replay` one that no test can record."""
    node = start()
    deploy(1)
    ended(node, "a")
    monkeypatch.setattr("raftoral.runtime.history.replays.RESPONSE_TIMEOUT_S", 0)
    monkeypatch.setattr(
        "raftoral_repl.recording.generate._try_variant",
        lambda *arguments: arguments[-1].append(
            SimpleNamespace(outcomes=0, description="it differs")
        ),
    )
    entered = 'continue\nrecord-test "t"\nexport a.rhx\n'
    said = follow(
        refusal(node.stops, "a"), "runtime/history/replays.py: repl", "a", stdin=entered, code=None
    )
    follow(said, "repl/raftoral_repl/recording/generate.py: replay", "a.rhx")
