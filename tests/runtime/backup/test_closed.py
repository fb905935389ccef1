"""A restored or recovered cluster repeats nothing, and takes changes only from commands, until it is reopened."""

import shutil
from datetime import UTC, datetime

import pytest

from raftoral import (
    BlockingNode,
    CallWorkflow,
    Client,
    Compute,
    Flow,
    Race,
    ReceiveSignal,
    Registry,
    Sleep,
    Unavailable,
    Update,
    activity,
    cli,
    durable,
)
from raftoral.transport.unix import socket_of
from tests.frameworks.test_redelivery import takes_new_runs
from tests.restoring import as_operator, restore
from tests.runtime.backup.overdue_timers import has_started_timer
from tests.waiting import until

DONE = []


@activity("ship", idempotent=True)
def ship(what: str) -> str:
    """Record a shipment."""
    DONE.append(what)
    return what


@durable
def parcel(name: str, waits_for: str = "") -> Flow[object]:
    """Wait for something, and then ship."""
    if waits_for == "timer":
        yield from Sleep("1h")
    elif waits_for == "signal":
        name = yield from ReceiveSignal("go", str)
    elif waits_for == "update":
        name = yield from Update("go", str)
    elif waits_for == "child":
        yield from CallWorkflow("inner", parcel, f"{name}-inner")
    step = Compute("ship", ship, name).queue("dock")
    if waits_for == "race":
        return (yield from Race("first", late=Sleep("1h"), shipped=step.best_effort())).name
    return (yield from step.deadline("1h") if waits_for == "deadline" else step)


def node_of(data):
    """Return a node whose clock can be advanced."""
    registry = Registry.of(parcel)
    return BlockingNode(registry, data=data, listen="127.0.0.1:0", groups=2, dev=True)


def command(*words):
    """Return the exit code of a command."""
    return cli.main([*map(str, words)], ends_process=False)


def codes(node):
    """Return why each parked run is parked."""
    return {run.id: run.park_code for run in node.list() if run.park_code}


@pytest.fixture
def data(tmp_path):
    """Return a restored folder. Its runs wait in each way, and the dock was shut at the backup."""
    DONE.clear()
    with node_of(tmp_path / "old") as node:
        node.set_queue("dock", concurrency=0)
        for way in ("step", "child", "race", "timer", "signal", "update"):
            node.start(parcel, way, way, id=way)
        node.start_run(parcel, ["delayed"], id="delayed", delay="1h")
        node.start_run(parcel, ["limited", "signal"], id="limited", cancel_after="1h")
        at = datetime.now(UTC)
        node.put_schedule(
            "daily", parcel, ["daily"], when=f"{at.minute} {(at.hour + 2) % 24} * * *"
        )
        until(lambda: all(has_started_timer(node.history(id)) for id in ("timer", "race")))
        until(lambda: node.queues()[0].waiting == 3)
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
    restore(tmp_path / "backup", tmp_path / "new")
    return tmp_path / "new"


def test_nothing_happens_until_the_reopening_and_then_everything_does(data, capsys):
    """A restart keeps it closed, a step beats the timer that it races, and time limits start again."""
    with node_of(data) as node:
        node.set_queue("dock", concurrency=9)
        node.advance_clock("3h")
    with node_of(data) as node:
        waiting = {"step": "closed", "child/0/inner": "closed", "race": "closed"}
        until(lambda: codes(node) == waiting | {"timer": "restored_timer"})
        assert (DONE, len(node.list()), node.show("delayed").delayed) == ([], 9, True)
        assert command("doctor", "--node", data) == 1
        assert "the cluster is closed" in capsys.readouterr().out

        assert command("reopen", "--node", data) == 0
        until(lambda: len(DONE) == 7)
        assert sorted(DONE) == ["child", "child-inner", "daily", "delayed", "race", "step", "timer"]
        assert node.wait("race").result == "shipped"
        node.signal("limited", "go", "in time")
        assert node.wait("limited").result == "in time"
        assert (command("doctor", "--node", data), node.reopen()) == (0, False)
    with node_of(data) as node:
        assert node.run(parcel, "new") == "new"


def test_applications_can_read_and_declare_but_change_no_run(data):
    """A client does not wait for it. The start of an existing run is no change."""
    with node_of(data) as node, Client(f"unix:{socket_of(data)}", patience=3600) as other:
        for caller in (node, other):
            changes = [
                lambda on: on.start(parcel, "new"),
                lambda on: on.start(parcel, "new", id="new"),
                lambda on: on.signal("signal", "go", "x"),
                lambda on: on.signal("new", "go", "x", start=parcel, input=["new"]),
                lambda on: on.update("update", "go", "x"),
                lambda on: on.cancel("timer"),
                lambda on: on.terminate("timer"),
                lambda on: on.resume("step"),
                lambda on: on.delete("timer"),
                lambda on: on.trigger_schedule("daily"),
            ]
            for change in changes:
                with pytest.raises(Unavailable, match="raftoral reopen"):
                    change(caller)
            caller.start(parcel, "timer", "timer", id="timer")
            caller.put_schedule("yearly", parcel, ["yearly"], when="@yearly")
            assert len(caller.list()) == 9


def test_lost_requests_of_commands_precede_timers_and_new_requests(data):
    """A resume lets one run take its steps, and the deadline of a repeated start has not begun."""
    with node_of(data) as node:
        node.set_queue("dock", concurrency=9)
        for run_id in ("timer", "delayed"):
            assert command("cancel", run_id, "--node", data) == 0
        assert command("signal", "signal", "go", "--payload", '"lost"', "--node", data) == 0
        with as_operator(node):
            node.start(parcel, "again", "deadline", id="again")
            until(lambda: codes(node).keys() >= {"step", "signal", "again"})
        assert command("resume", "step", "--node", data) == 0
        until(lambda: node.show("step").ended)
        node.advance_clock("3h")
        assert DONE == ["step"]
        node.reopen()
        until(lambda: all(node.show(id).ended for id in ("signal", "again", "timer", "delayed")))
        assert [node.show(id).result for id in ("signal", "again")] == ["lost", "again"]
        assert not {"timer", "delayed"} & {*DONE}


@durable
def letter(name: str) -> Flow[None]:
    """Ship at most once."""
    yield from Compute("ship", ship, name).at_most_once()


def test_every_start_of_a_command_parks_before_an_at_most_once_step(tmp_path):
    """The lost cluster may have had the same command, so the reopening does not release them."""

    def on(data):
        return BlockingNode(Registry.of(letter), data=data, listen="127.0.0.1:0", groups=2)

    with on(tmp_path / "old") as node:
        node.put_schedule("yearly", letter, ["scheduled"], when="@yearly")
        node.run(letter, "sent", id="sent")
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
    restore(tmp_path / "backup", data := tmp_path / "new")
    DONE.clear()
    with on(data) as node:
        for words in (
            "schedules trigger yearly",
            "schedules backfill yearly --from 2020-01-01T00:00Z --to 2020-01-02T00:00Z",
            "fork sent --at 1 --id copy",
            'run letter --id again --input ["again"]',
        ):
            assert command(*words.split(), "--node", data) == 0
        until(lambda: [*codes(node).values()] == ["restored_step"] * 4)
        node.reopen()
        node.run(letter, "new")
        assert (DONE, len(codes(node))) == (["new"], 4)


@pytest.mark.warns("catches up from that time")
@pytest.mark.parametrize("is_calendar_new", [False, True])
def test_an_overdue_schedule_takes_an_edit_and_keeps_its_time(data, is_calendar_new):
    """It fires at the reopening, with the new input, unless the new calendar lacks that time."""
    with node_of(data) as node:
        node.set_queue("dock", concurrency=9)
        node.advance_clock("3h")
        before = node.schedule("daily")
        when = "0 0 29 2 *" if is_calendar_new else before.spec.when
        after = node.put_schedule("daily", parcel, ["edited"], when=when)
        assert (after.next_at != before.next_at) == is_calendar_new
        node.reopen()
        until(lambda: is_calendar_new or "edited" in DONE)


def test_the_log_names_the_reopening_instead_of_each_waiting_run(data, caplog):
    """One run waits before a timer."""
    with node_of(data) as node:
        assert "raftoral reopen" in caplog.text
        node.advance_clock("3h")
        until(lambda: "timer" in codes(node))
    assert "resume the run" not in caplog.text


@pytest.mark.parametrize("option", [(), ("--reopen",)])
def test_recover_closes_unless_it_is_told_to_reopen(data, option):
    """The folder of the old cluster serves as a survivor."""
    old = shutil.copytree(data.with_name("old"), data.with_name("copy"))
    assert command("recover", "--data", old, "--force-new-cluster", *option) == 0
    with node_of(old) as node:
        assert node.reopen() == (not option)


def ship_below(depth: int) -> Flow[None]:
    """Ship at the bottom of so many children."""
    if depth:
        yield from CallWorkflow("inner", "parcel", depth - 1)
    else:
        yield from Compute("ship", ship, "below").queue("dock")


def test_runs_that_wait_for_the_reopening_do_not_count_against_their_version(tmp_path):
    """Otherwise a restore would roll a canary back. One of them is a child."""

    def on_two_versions(data):
        versions = [
            durable("parcel", version=number, since=number)(ship_below) for number in (1, 2)
        ]
        return BlockingNode(Registry.of(*versions), data=data, listen="127.0.0.1:0", groups=1)

    with on_two_versions(tmp_path / "old") as node:
        until(lambda: takes_new_runs(node, durable("parcel", version=2)(ship_below)))
        node.set_queue("dock", concurrency=0)
        node.start("parcel", 1, id="parent")
        until(lambda: node.queues()[0].waiting)
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
    restore(tmp_path / "backup", tmp_path / "new")
    with on_two_versions(tmp_path / "new") as node:
        until(lambda: codes(node))
        canary = node.compare_versions("parcel", 2).canary
        assert (canary.started, canary.parked) == (2, 0)
