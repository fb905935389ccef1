"""The advice that an operator meets on a running node reaches its goal."""

import re
from dataclasses import replace
from pathlib import Path

import httpx
import pytest

from raftoral import (
    Client,
    Compute,
    ReceiveSignal,
    Registry,
    Saga,
    Schedule,
    Subscribe,
    Topic,
    activity,
    durable,
)
from raftoral.console import actions
from raftoral.interface.run_handle import why_stopped
from raftoral.storage.disk_space import free_space_advice
from tests.advice import stuck
from tests.advice.following import cli, follow, refusal, stopping
from tests.waiting import until

pytestmark = pytest.mark.long

PAID = Topic("advice.paid", int)


@durable
def subscriber():
    """Wait for an event."""
    yield from Subscribe(PAID, "k")
    return (yield from ReceiveSignal(PAID))


@activity("advice.book")
def book() -> None:
    """Succeed."""


def _booking():
    yield from Compute("book", book).compensate(stuck.connect)
    yield from ReceiveSignal("go")


@durable
def booked():
    """Have a compensation that keeps failing."""
    yield from Saga(_booking())


def stop(node, workflow, run_id):
    """Start a run, and return its view once it is held, parked or has ended."""
    node.start(workflow, id=run_id)
    until(lambda: (view := node.show(run_id)).held or view.status != "running")
    return node.show(run_id)


def wait(node, workflow, run_id):
    """Start a run, and return its view once it waits."""
    node.start(workflow, id=run_id)
    until(lambda: node.show(run_id).standing)
    return node.show(run_id)


def button(found, label):
    """Return the command that the console shows for an action."""
    return next(f"`{each.command}`" for each in found if each.label.startswith(label))


def doctor(part):
    """Return the report of `doctor`, once it has a text."""
    return until(lambda: part in (said := cli("doctor", None)) and said)


def test_the_next_page_of_a_list_keeps_its_filter(start):
    """An older run of another workflow is not on it."""
    node = start()
    stop(node, stuck.parked, "other")
    for each in ("first", "second"):
        wait(node, stuck.signalled, each)
    page = cli("list --name signalled --status running --status parked --limit 1 --node 'my data'")
    for expected in ("second", "first"):
        assert expected in page
        page = follow(page, "cli/runs/listing.py: list VALUE")
    assert "other" not in page


def test_doctor_leads_to_stuck_runs(start):
    """And so do the commands that leave them out."""
    node = start()
    stop(node, stuck.parked, "typo")
    stop(node, stuck.held, "bug")
    report = doctor("needs a verdict") + doctor("is parked")
    assert "typo" in follow(report, "runtime/monitoring/health.py: list --status parked")
    assert "bug" in follow(report, "runtime/monitoring/health.py: attention")
    assert "--again" in follow(report, "runtime/monitoring/health.py: show RUN", RUN="bug")
    assert "verdict" in follow(cli("status", None), "cli/cluster/status.py: doctor", code=None)
    assert "typo" in follow(cli("bulk resume", None), "cli/runs/bulk.py: attention")


def test_a_wrong_verb_leads_to_the_right_one(start):
    """`retry`, `resolve`, `skip` and `resume` refuse a run in another state."""
    node = start()
    stop(node, stuck.held, "h h")
    stop(node, stuck.parked, "p p")
    wait(node, stuck.signalled, "s s")
    refused = cli("retry 'p p' --dry-run", 4)
    assert "typo" in follow(refused, "runtime/control/retry/retry_and_fork.py: show VALUE")
    assert "--again" in follow(cli("retry 'h h'", 4), "cli/runs/lifecycle.py: show VALUE")
    assert "typo" in follow(cli("resume 'p p'", 1), "cli/runs/lifecycle.py: show VALUE")
    refused = cli("resolve 's s' go --again", None)
    assert "signal" in follow(refused, "machines/runs/verdicts.py: show", "'s s'")
    stuck.mended.add("h h")
    refused = cli("retry 'h h' --dry-run", 4)
    follow(refused, "runtime/control/retry/retry_and_fork.py: resolve", "'h h' price --again")
    assert node.wait("h h", 60).result == 3
    follow(cli("show 'p p'"), "interface/explanations.py: VALUE VALUE", code=1)


def test_a_pause_names_the_children_that_continue(start):
    """Each can be paused."""
    node = start()
    wait(node, stuck.above, "a")
    until(lambda: len(node.list()) == 2)
    paused = cli("pause a")
    follow(paused, "cli/runs/lifecycle.py: pause ID", ID=paused.split()[-1])
    assert {each.status for each in node.list()} == {"paused"}


def test_runs_without_code_are_ended(start):
    """No node can run their clean-up."""
    with stopping(start()) as node:
        wait(node, stuck.signalled, "a a")
    node = start(registry=Registry.of(stuck.held), allow_incompatible_runs=True)
    node.signal("a a", "go", 3)
    until(lambda: node.show("a a").status == "parked")
    follow(cli("show 'a a'"), "cli/runs/inspecting.py: terminate VALUE")
    assert node.show("a a").status == "terminated"


def test_disk_space_is_freed(start):
    """The advised filter spares what ended today."""
    node = start()
    stop(node, stuck.failed, "f")
    advice = free_space_advice(node.show("f").ended_at + 2 * 86_400_000)
    follow(advice, "storage/disk_space.py: bulk delete --where 'ended < VALUE:00Z'")
    assert node.list() == []
    nothing = cli("bulk delete --where 'version == 1'")
    assert "node 1" in follow(nothing, "cli/runs/bulk.py: compact")


def test_a_refused_token_is_replaced(start, monkeypatch):
    """A missing, a revoked and an unknown one."""
    node = start(http="127.0.0.1:0", trust="none")
    monkeypatch.setenv("RAFTORAL_NODE", node.url)
    token = follow(
        cli("list", 2),
        "api/access.py: tokens create --scope all --node DATA_FOLDER",
        DATA_FOLDER="my data",
    ).strip()
    monkeypatch.setenv("RAFTORAL_TOKEN", token)
    cli(f"tokens revoke {node.tokens()[0].id}")
    for refused in (token, token[:-4] + "aaaa"):
        monkeypatch.setenv("RAFTORAL_TOKEN", refused)
        message = cli("list", 2)
        monkeypatch.delenv(re.search(r"unset (\w+)", message)[1])
        new = follow(
            message,
            "runtime/cluster/access.py: tokens create --scope SCOPES --node DATA_FOLDER",
            SCOPES="read",
            DATA_FOLDER="my data",
        )
        with Client(node.url, token=new.strip()) as client:
            assert client.list() == []


def test_an_unknown_activity_leads_to_the_list(start):
    """Here it is empty."""
    start()
    assert "no worker" in follow(cli("workers forget x", 3), "cli/cluster/workers.py: workers")


def test_the_commands_of_the_consoles_buttons_on_live_runs(start):
    """Each does what its button does."""
    node = start()
    view = wait(node, stuck.signalled, "a a")
    follow(button(actions.of_run(view), "Pause"), "console/actions.py: pause VALUE --reason VALUE")
    resume = actions.recovery_actions(node.show("a a"))
    follow(button(resume, "Resume"), "console/actions.py: resume VALUE")
    send = button(actions.message_forms(view, {}).values(), "Send")
    follow(send, "console/actions.py: VALUE VALUE VALUE --payload JSON", JSON=3)
    assert node.wait("a a", 60).result == 3
    fork = button([actions.fork(view)], "Fork")
    follow(fork, "console/actions.py: fork VALUE --at N --id ID", N=1, ID="b")
    cancel = button(actions.of_run(node.show("b")), "Cancel")
    follow(cancel, "console/actions.py: cancel VALUE --reason VALUE")
    terminate = button(actions.of_run(wait(node, stuck.signalled, "c")), "Terminate")
    follow(terminate, "console/actions.py: terminate VALUE --reason VALUE")
    assert [node.wait(each, 60).status for each in "bc"] == ["cancelled", "terminated"]
    follow(button(actions.of_run(node.show("c")), "Delete"), "console/actions.py: delete VALUE")
    assert "c" not in [each.id for each in node.list()]
    new = button([actions.start(node.describe("approved"), {})], "Start")
    run = follow(new, "console/actions.py: run VALUE --version VALUE --input JSON", JSON="{}")
    [approval] = until(node.approvals)
    decide = f"`{actions.decisions(node.approval(approval.id))[0].command}`"
    follow(decide, "console/actions.py: decide VALUE --payload JSON", JSON=3)
    assert node.wait(run.strip(), 60).result == 3


def test_the_commands_of_the_consoles_buttons_on_stuck_runs(start):
    """For one run, and for all with a cause."""
    node = start()
    held = [stop(node, stuck.held, f"held {n}") for n in range(3)]
    failed = [stop(node, stuck.failed, f"failed {n}") for n in range(3)]
    stuck.mended.update(each.id for each in held + failed)
    causes = {each.kind: each for each in node.attention().causes}
    again = button(actions.of_hold(held[0], held[0].holds[0]), "Attempt")
    follow(again, "console/actions.py: resolve VALUE VALUE")
    follow(button(actions.recovery_actions(failed[0]), "Retry"), "console/actions.py: retry VALUE")
    assert [node.wait(each.id, 60).result for each in (held[0], failed[0])] == [3, 3]
    again = button([actions.of_cause(causes["held"], held[1])], "Attempt")
    follow(again, "console/actions.py: bulk resolve --again --where VALUE")
    retry = button([actions.of_cause(causes["failed"], failed[1])], "Retry")
    follow(retry, "console/actions.py: bulk retry --where VALUE")
    assert {node.wait(each.id, 60).result for each in held + failed} == {3}


def test_the_clock_of_a_development_node_is_advanced(start):
    """By the commands of both buttons."""
    node = start(dev=True)
    node.deploy("workflow nap version 1 () -> int {\n  sleep 1d\n  sleep 1d\n  return 3\n}\n")
    skip = button(actions.timer_actions(wait(node, "nap", "n n")), "Skip")
    follow(skip, "console/actions.py: advance-clock --to VALUE")
    advance = button([actions.advance_clock()], "Advance")
    follow(advance, "console/actions.py: advance-clock DURATION", DURATION="25h")
    assert node.wait("n n", 60).result == 3
    refused = cli("advance-clock --to 'n n'", 4)
    assert "completed" in follow(refused, "runtime/cluster/dev_clock.py: show", "'n n'")


def test_a_code_leads_to_its_page(folder):
    """From the lint and from the compiler."""
    Path("a.py").write_text(
        "import time\nfrom raftoral import durable\n@durable\ndef w():\n    yield from ()\n    time.time()\n"
    )
    Path("a.rwf").write_text("workflow w version 1 () -> int {\n  return x\n}\n")
    said = cli("lint a.py", 1)
    code = re.search(r"RPY\d+", said)[0]
    assert "Now()" in follow(said, "cli/develop/lint.py: explain CODE", CODE=code)
    said = cli("check a.py", None)
    assert "Now()" in follow(said, "registry/app.py: explain CODE", CODE=code)
    said = cli("check a.rwf", 1)
    code = re.search(r"RWF\d+", said)[0]
    assert code in follow(said, "cli/develop/check.py: explain CODE", CODE=code)


def test_a_caller_is_led_to_its_parked_run(start):
    """By the message of a timeout."""
    node = start()
    run = node.start(stuck.parked, id="p p")
    until(lambda: node.show(run.id).status == "parked")
    assert "typo" in follow(why_stopped(node.show(run.id)), "interface/run_handle.py: show VALUE")


def test_an_undeclared_queue_gets_limits(start):
    """Its run then starts."""
    node = start()
    node.start_run("failed", id="queued", queue="dock")
    stuck.mended.add("queued")
    entry = doctor("undeclared")
    follow(entry, "runtime/monitoring/health.py: queues set NAME --concurrency N", NAME="dock", N=1)
    assert node.wait("queued", 60).result == 3


def test_a_blocked_queue_gets_more_room(start):
    """A held run keeps its only place."""
    node = start()
    node.set_queue("dock", concurrency=1)
    stuck.mended.add("behind")
    node.start_run("parked", id="ahead", queue="dock")
    node.start_run("failed", id="behind", queue="dock")
    follow(
        doctor("keep their places"),
        "runtime/monitoring/health.py: queues set",
        "dock --concurrency 2",
    )
    assert node.wait("behind", 60).result == 3


def test_a_declared_schedule_is_edited(start):
    """A program's own call is refused."""
    node = start(registry=Registry.of(stuck, Schedule("night", stuck.signalled, when="@daily")))
    refused = refusal(node.put_schedule, "night", stuck.signalled, when="@yearly")
    follow(
        refused,
        "machines/schedules/declared_schedules.py: schedules put",
        "night signalled --when @yearly",
    )
    assert "yearly" in cli("schedules show night")


def test_a_schedule_with_a_wrong_input_is_triggered_again(start):
    """Its parked run is cancelled first."""
    node = start(dev=True)
    node.deploy("workflow n version 1 (a: int) -> int { return a }")
    cli("schedules put night n --when @daily --input '[1]'")
    node.deploy("workflow n version 2 (a: int, b: int) -> int { return a + b }")
    cli("advance-clock 1d")
    [parked] = until(lambda: node.list("parked"))
    shown = cli(f"show {parked.id}")
    cli("schedules put night n --when @daily --input '[1, 2]'")
    follow(shown, "cli/runs/inspecting.py: cancel VALUE")
    until(lambda: node.list("cancelled"))
    run = follow(shown, "interface/explanations.py: schedules trigger", "night")
    assert node.wait(run.strip(), 60).result == 3


def test_a_request_through_a_proxy_gets_a_token(start):
    """The node trusts its user, but no proxy."""
    node = start(http="127.0.0.1:0", trust="user")
    headers = {"x-forwarded-for": "127.0.0.2"}
    refused = httpx.get(f"{node.url}/v1/runs", headers=headers).text
    token = follow(
        refused,
        "api/access.py: tokens create --scope SCOPES --node DATA_FOLDER",
        SCOPES="read",
        DATA_FOLDER="my data",
    )
    headers["authorization"] = f"Bearer {token.strip()}"
    assert httpx.get(f"{node.url}/v1/runs", headers=headers).is_success


def test_an_existing_project_gets_files_to_copy(folder):
    """In a new folder."""
    Path("pyproject.toml").touch()
    follow(cli("init .", 2), "cli/develop/init.py: init", "new")
    assert Path("new/pyproject.toml").read_text()


def test_advice_for_a_named_node_gets_its_option(start, monkeypatch):
    """The output itself stays as it is, and advice that needs no option gets no note."""
    node = start()
    stop(node, stuck.held, "h")
    plain = cli("show h")
    assert "note:" not in plain + cli("show h --node 'my data'")
    monkeypatch.setenv("RAFTORAL_NODE", "elsewhere")
    for line in ("show h --json", "list --limit 1", "workers --help"):
        assert "note:" not in cli(f"{line} --node 'my data'")
    refused = cli("retry h --node='my data'", 4)
    option = re.search(r"note: .*`(.*)`.*\n\Z", refused)[1]
    shown = follow(refused, "cli/runs/lifecycle.py: show VALUE", option)
    assert plain.partition("\nnext")[2] in shown
    stuck.mended.add("h")
    cli(f"{re.search('`raftoral (resolve .*? --again)`', shown)[1]} {option}")
    assert node.wait("h", 60).result == 3


def test_the_log_leads_to_the_verdicts_on_a_held_step(start, caplog):
    """Its last line has only the verb."""
    stop(start(), stuck.held, "h")
    until(lambda: "is held after" in caplog.text)
    assert "--again" in follow(caplog.text, "machines/settling.py: show", "h")


def test_an_event_is_published_by_the_command_of_its_button(start):
    """The topic keeps it."""
    node = start(registry=Registry.of(subscriber, PAID))
    node.start(subscriber, id="r")
    command = button([actions.publish("advice.paid", {})], "Publish")
    follow(command, "console/actions.py: publish VALUE KEY --payload JSON", KEY="k", JSON=3)
    assert node.wait("r", 60).result == 3


def test_the_console_names_the_command_for_the_steps_that_it_omits(start):
    """Nothing is retried."""
    node = start()
    view = replace(stop(node, stuck.failed, "f f"), retry_step_count=99)
    [retry] = [each for each in actions.recovery_actions(view) if each.steps]
    assert "price" in follow(
        retry.steps[-1].replace("see ", "see `") + "`", "console/actions.py: retry VALUE --dry-run"
    )
    assert node.show("f f").status == "failed"


def test_a_compensation_is_skipped_by_the_command_of_its_button(start):
    """The cancellation then ends."""
    node = start(registry=Registry.of(booked))
    wait(node, booked, "b")
    until(lambda: "go" in node.show("b").waiting_for)
    node.cancel("b")
    until(lambda: any(each.path == "undo/book" for each in node.show("b").standing))
    follow(
        button(actions.of_run(node.show("b")), "Skip"),
        "console/actions.py: skip VALUE VALUE --reason VALUE",
    )
    assert node.wait("b", 60).status == "cancelled"


def test_a_result_for_a_run_without_code_leads_to_its_cause(start):
    """So does a decision."""
    with stopping(start()) as node:
        stop(node, stuck.held, "h h")
        wait(node, stuck.approved, "a a")
        [approval] = until(node.approvals)
    node = start(registry=Registry.of(stuck.parked), allow_incompatible_runs=True)
    until(lambda: not any(each.owner for each in node.list()))
    refused = cli("resolve 'h h' price --result 3", 2)
    assert "Python workflow" in follow(refused, "runtime/control/verdicts.py: show VALUE")
    refused = cli(f"decide '{approval.id}' --payload 3", 2)
    assert "Python workflow" in follow(refused, "runtime/control/approvals.py: show VALUE")


def test_a_check_leads_to_the_lint(folder):
    """It finds the file in the current folder."""
    Path("only.py").write_text(
        "from raftoral import Sleep, durable\n@durable\ndef w():\n    yield from Sleep('1s')\n    print(1)\n"
    )
    assert "only.py" in follow(cli("check only.py"), "cli/develop/check.py: lint", code=None)
