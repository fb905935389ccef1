"""What a restored cluster does about the work that only its database knows of, and what `doctor` says about it."""

import asyncio
import sys
from datetime import UTC, datetime, timedelta
from types import ModuleType

import pytest
import sqlalchemy as sa

from raftoral import (
    CallWorkflow,
    Compute,
    Flow,
    Parallel,
    ReceiveSignal,
    Registry,
    Sleep,
    Worker,
    activity,
    cli,
    durable,
)
from raftoral.advice import slips
from raftoral.cli.runs import bulk
from raftoral.cli.shared.options import node_url
from raftoral.machines.deduplication import reused_id_message
from raftoral.sqlalchemy import Transactions
from raftoral.testing import run
from raftoral.transactions import audit, relay
from tests.advice.following import follow
from tests.frameworks.contract import follow_advice
from tests.frameworks.restores import ended, parked, post, shop
from tests.harness.restores.site import skipping_clock
from tests.waiting import until

__all__ = ["shop"]

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("frameworks")]


@durable
def member(name: str, form: str = "timeout") -> Flow[object]:
    """Wait for two hours, in one of several forms, between two entries."""
    yield from post(f"{name}-joined")
    if form == "parallel":
        outcome = len((yield from Parallel("both", a=Sleep("2h"), b=late_entry(name))))
    elif form == "child":
        yield from ReceiveSignal("enter")
        outcome = yield from CallWorkflow("child", member, f"{name}-child")
    else:
        outcome = yield from ReceiveSignal("leave", str).timeout("2h")
    yield from post(f"{name}-ended")
    return outcome


def late_entry(name):
    """Write an entry after a signal."""
    yield from ReceiveSignal("leave", str)
    yield from post(f"{name}-late")


@pytest.fixture(autouse=True)
def _members(shop, monkeypatch):
    shop.workflows = [member]
    monkeypatch.setattr(audit, "REPORT_EVERY_S", 0.05)
    monkeypatch.setattr(bulk, "NEXT_TIMER_S", 0.05)


@pytest.fixture
def clock():
    """Return a clock that skips hours."""
    with skipping_clock() as clock:
        yield clock


def command(*words):
    """Run a command that must succeed."""
    assert cli.main([*map(str, words)], ends_process=False) == 0


def commit(shop, method, *args, **options):
    """Commit one row of the outbox."""
    with shop.engine.begin() as connection:
        getattr(shop.sql, method)(connection, *args, **options)


def notes(node, code):
    """Return the findings with a code."""
    return [each for each in node.status().warnings if each.code == code]


def has_timer(node, run_id):
    """Return whether a run has a started timer."""
    return any(each.due for each in node.show(run_id).standing)


@pytest.mark.in_ci(1)
@pytest.mark.parametrize(("restored_at", "closed"), [(1, False), (1, True), (3, False), (3, True)])
def test_a_timer_does_not_fire_after_sql_that_preceded_it(
    shop, clock, tmp_path, restored_at, closed
):
    """`bulk resume` leaves such runs out. The lost signal frees one, and a resume another."""
    left, data = ["resent", "resumed"], tmp_path / "new"
    with shop.node() as node:
        for id in (*left, "stays", "parallel"):
            node.start(member, id, id, id=id)
            until(lambda id=id: has_timer(node, id))
        backup = shop.backup(node)
        for id in (*left, "parallel"):
            node.signal(id, "leave", "left")
        until(lambda: len(shop.entries()) == 7)
    clock.hour = restored_at
    with shop.node(backup, data, closed=closed) as node:
        clock.hour = 3
        for id in left:
            assert f"it committed `{id}-ended` before then" in parked(node, id)
        for id in ("stays", "parallel") if closed else ():
            assert "a timer is due" in parked(node, id)
        command("bulk", "resume", "--yes", "--node", data)
        assert node.wait("stays").status == "completed"
        until(lambda: not has_timer(node, "parallel"))
        assert [node.show(id).park_code for id in left] == ["restored"] * 2
        node.signal("resent", "leave", "left")
        node.resume("resumed")
        node.reopen()
        assert [node.wait(id).result for id in left] == ["left", None]


@durable
def tickets() -> Flow[None]:
    """Write an entry, and another for each true signal."""
    number = 0
    while not number or (yield from ReceiveSignal("more", bool)):
        yield from post(f"ticket{(number := number + 1)}")


def test_rows_that_an_operator_gives_to_a_run_must_be_reached(shop):
    """The run's rows had been listed before it got them."""
    shop.workflows = [tickets]
    with shop.node() as node:
        backup = shop.backup(node)
        node.start(tickets, id="a")
        node.signal("a", "more", True)
        until(lambda: len(shop.entries()) == 2)
    with shop.node(backup, closed=True) as node:
        node.start(tickets, id="a")
        node.reopen()
        until(lambda: "UPDATE" in node.show("a").reason)
        follow_advice(shop.query, parked(node, "a"))
        node.resume("a")
        node.signal("a", "more", False)
        assert "would now end without having reached `ticket2`" in parked(node, "a")


def test_only_a_repeated_start_gets_its_time_limit_again(shop, clock):
    """A caller repeats one while the cluster is closed. A first delivery keeps its times."""
    times = {"start_at": datetime.now(UTC) + timedelta(hours=1), "cancel_after": "1h"}
    with shop.node() as node:
        backup = shop.backup(node)
    commit(shop, "start", member, ["first"], id="first", **times)
    clock.hour = 3
    with shop.node(backup, closed=True) as node:
        node.start_run(member, ["called"], id="called", **times)
        assert node.show("called").delayed
        node.reopen()
        assert ended(node, "first").overdue
        assert until(shop.entries) == ["called-joined"]


def test_a_signal_waits_until_a_restored_parent_gets_to_its_child(shop, monkeypatch):
    """However long its operator takes."""
    monkeypatch.setattr(relay, "UNKNOWN_RUN_AGAIN_S", 0.0)
    with shop.node() as node:
        node.start(member, "a", "child", id="a")
        backup = shop.backup(node)
        node.signal("a", "enter")
        commit(shop, "signal", "a/0/child", "leave", "left")
        assert (node.wait("a").result, shop.states()) == ("left", ["delivered"])
    with shop.node(backup) as node:
        until(lambda: any(shop.query("select error from raftoral_outbox")))
        node.signal("a", "enter")
        assert (shop.states(), node.wait("a").result) == (["delivered"], "left")


@pytest.mark.in_ci("postgres-True")
@pytest.mark.parametrize(
    ("shop", "has_outbox"),
    [("sqlite", False), ("postgres", True), ("mariadb", True)],
    indirect=["shop"],
)
def test_doctor_names_the_lost_runs(shop, has_outbox, tmp_path, capsys):
    """It leaves out those of the backup and of the outbox, and one that is started again."""
    shop.sql = Transactions(shop.engine, outbox=has_outbox)
    with shop.node() as node:
        node.start(member, "kept", id="kept")
        backup = shop.backup(node)
        node.signal("kept", "leave", "left")
        for id in ("lost-1", "lost-2"):
            node.start(member, id, id=id)
        if has_outbox:
            commit(shop, "start", member, ["repeated"], id="repeated")
        until(lambda: len(shop.entries()) == 4 + has_outbox)
    with shop.node(backup, tmp_path / "new") as node:
        (note,) = until(lambda: notes(node, "lost_runs"))
        assert note.text.endswith(": lost-1, lost-2")
        command("doctor", "--node", tmp_path / "new")
        assert "note: the restore lost 2 runs" in capsys.readouterr().out
        node.start(member, "lost-1", id="lost-1")
        until(lambda: notes(node, "lost_runs")[0].text.endswith(": lost-2"))
        until(lambda: node.show("lost-1").status == "parked")
        assert "table of results" in follow(
            note.hint, "transactions/audit.py: show", "lost-1", node=node
        )


@pytest.mark.in_ci("postgres")
@pytest.mark.parametrize("shop", ["sqlite", "postgres", "mariadb"], indirect=True)
def test_doctor_prints_the_command_that_resends_refused_rows(shop, monkeypatch):
    """An empty node has refused one, and release 0.8 its own starts. Rows that were rightly refused stay so."""
    monkeypatch.setattr(relay, "UNKNOWN_RUN_S", 0.0)
    application = ModuleType("members")
    application.registry = Registry(databases=[shop.sql])
    monkeypatch.setitem(sys.modules, "members", application)
    with shop.node() as node:
        commit(shop, "signal", "a", "leave", "too early")
        assert shop.states() == ["refused"]
        for id in "ab":
            commit(shop, "start", member, [id], id=id)
        shop.states()
        backup = shop.backup(node)
    with shop.node() as empty:
        until(empty.reopen)
        commit(shop, "signal", "a", "leave", "left")
        assert shop.states()[-1] == "refused"
    with shop.node(backup) as node:
        commit(shop, "start", member, ["c"], id="c")
        shop.states()
        # The run of the last start has ended long ago, and its id is free.
        shop.query("update raftoral_outbox set run_id = 'gone' where run_id = 'c'")
        for id in ("b", "gone"):
            refuse_as_release_0_8(shop, id)
        commit(shop, "signal", "b", "leave", "left")
        until(lambda: any("(signal of b)" in each.text for each in notes(node, "refused_rows")))
        resendable, other = notes(node, "refused_rows")
        assert other.text.endswith("with UnknownRun: 1 (signal of a)")
        resent = follow(
            resendable.hint, "transactions/audit.py: resend --since VALUE", "--app members:registry"
        )
        assert shop.states() == ["refused", *["delivered"] * 5]
        assert [node.wait(id).result for id in "ab"] == ["left", "left"]
        assert {each.id for each in node.list()} == {*"abc"}
        until(lambda: notes(node, "refused_rows") == [other])
        assert other.text in follow(resent, "cli/cluster/resend.py: doctor", node=node, code=None)


def refuse_as_release_0_8(shop, run_id):
    """Give a start the state that it had after a conflict with its own run."""
    (request,) = shop.query(f"select request from raftoral_outbox where run_id = '{run_id}'")
    error = f"RunConflict: run {run_id} exists: {reused_id_message(f'~lineage:{request}')}"
    change = "update raftoral_outbox set state = 'refused', error = :error, updated_at = :at where run_id = :id"
    with shop.engine.begin() as connection:
        connection.execute(sa.text(change), {"error": error, "at": relay.wall_ms(), "id": run_id})


def test_a_worker_reports_the_rows_of_its_outbox(shop, tmp_path, monkeypatch):
    """The node does not know that database's outbox."""
    monkeypatch.setattr(relay, "UNKNOWN_RUN_S", 0.0)
    commit(shop, "signal", "nobody", "leave")
    registry = Registry(activities=[activity("idle")(lambda: None)], databases=[shop.sql])
    shop.sql = Transactions(shop.engine)

    async def work(node):
        async with Worker(registry, node_url(str(tmp_path / "n"), is_default=False)):
            return await asyncio.to_thread(until, lambda: notes(node, "refused_rows"))

    with shop.node(data=tmp_path / "n") as node:
        assert asyncio.run(work(node))[0].text.endswith("1 (signal of nobody)")


def test_a_world_warns_that_it_delivers_no_row(shop):
    """A test that checks the row itself can allow that line."""

    @activity("invite")
    @shop.sql.transactional
    def invite(connection):
        shop.sql.start(connection, member, ["a"], id="a")
        # raftoral: allow RPY38 because the test reads the row
        shop.sql.signal(connection, "a", "leave")

    @durable
    def invitation():
        yield from Compute("invite", invite)

    with slips.capture() as found:
        run(invitation, real=True)
    (slip,) = found
    assert "so this start has no effect" in slip.message
    assert slip.at.file == __file__
    assert shop.query("select state from raftoral_outbox") == ["pending"] * 2
