"""After a restore, the rows of an outbox take effect as they did before: on their version, and between their timers."""

import asyncio
from datetime import UTC, datetime, timedelta
from itertools import count

import pytest

from raftoral import (
    BlockingNode,
    Flow,
    Race,
    ReceiveSignal,
    Registry,
    SleepUntil,
    Update,
    Worker,
    activity,
    cli,
    durable,
    run_version,
)
from raftoral.owner import decisions
from raftoral.security.keys import create_ring
from raftoral.transactions import outbox
from raftoral.values import millis_since_epoch
from tests.frameworks.restores import ended, parked, post, shop
from tests.restoring import as_operator
from tests.waiting import until

__all__ = ["shop"]

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("frameworks")]


def charge_daily(days: list[datetime]) -> Flow[int]:
    """Post a fee on each day until the return, and return how many there were."""
    for number, day in enumerate(days):
        won = yield from Race(f"day{number}", back=ReceiveSignal("back"), tick=SleepUntil(day))
        if won.name == "back":
            return number
        yield from post(f"fee{number}")
    return len(days)


def remind_once() -> Flow[str]:
    """Wait for the return, and note if it takes too long."""
    if (yield from ReceiveSignal("back", str).timeout("1ms")):
        return "in time"
    yield from ReceiveSignal("back", str)
    return "reminded"


def send(shop, *message):
    """Send a signal through the outbox."""
    with shop.engine.begin() as connection:
        shop.sql.signal(connection, "a", *message)


def resume_all(node):
    """Resume the run whenever it is parked. Return what it was parked before, and its result."""

    def at_rest(events):
        run = node.show("a")
        return run if run.ended or (run.status == "parked" and run.events > events) else None

    stops, run = [], until(lambda: at_rest(0))
    while not run.ended:
        stops.append(run.park_code.removeprefix("restored_"))
        node.resume("a")
        run = until(lambda seen=run.events: at_rest(seen))
    return stops, node.wait("a").result


@pytest.mark.parametrize("options", [(), ("closed", "encryption")])
def test_a_signal_keeps_its_place_between_overdue_timers(shop, tmp_path, monkeypatch, options):
    """The two timers before it fire, and the one after it does not."""
    create_ring(tmp_path / "keys")
    keys = {"encryption": tmp_path / "keys"} if "encryption" in options else {}
    rental = durable("rental")(charge_daily)
    shop.workflows, now = [rental], datetime.now(UTC).replace(microsecond=0)
    days = [now - timedelta(days=ago) for ago in (3, 2, 1)]
    returned_at, when_due = millis_since_epoch(days[1]) + 1, decisions._settle_when_due
    with monkeypatch.context() as patch, shop.node(**keys) as node:
        # For the lost cluster's timers and rows, it is the second day.
        patch.setattr(outbox, "now", lambda: returned_at)
        patch.setattr(
            decisions,
            "_settle_when_due",
            lambda due, *rest: when_due(due, *rest) if due < returned_at else decisions.Later(),
        )
        backup = shop.backup(node)
        with shop.engine.begin() as connection:
            shop.sql.start(connection, rental.at(1), [days], id="a")
        until(lambda: len(shop.entries()) == 2)
        send(shop, "back")
        assert (node.wait("a").result, shop.states()) == (2, ["delivered"] * 2)
    with shop.node(backup, closed="closed" in options, **keys) as node:
        until(lambda: node.list())
        assert shop.states() == ["delivered"] * 2
        stops = ["timer", "timer", "signal"] if options else []
        assert resume_all(node) == (stops, 2)
    assert shop.entries() == ["fee0", "fee1"]


REMIND_ONCE = """
workflow rental version 1 () -> string {
  signal back(item: string)
  await back as early timeout 1ms else {
    await back as late
    return "reminded"
  }
  return "in time"
}
"""


@pytest.mark.in_ci("postgres-python")
@pytest.mark.parametrize(
    ("shop", "language"),
    [("sqlite", "python"), ("sqlite", "rwf"), ("postgres", "python"), ("mariadb", "python")],
    indirect=["shop"],
)
def test_a_signal_that_missed_its_timeout_misses_it_again(shop, language, tmp_path, monkeypatch):
    """Also after a second restore of the same backup."""
    shop.workflows = [durable("rental")(remind_once)] if language == "python" else []
    with monkeypatch.context() as patch:
        patch.setattr(decisions, "_settle_when_due", lambda *_: decisions.Later())
        with shop.node(data=tmp_path / "lost") as node:
            if language == "rwf":
                node.deploy(REMIND_ONCE)
            node.start("rental", id="a")
            until(lambda: node.show("a").events == 2)
            backup = shop.backup(node)
    with shop.node(data=tmp_path / "lost") as node:
        until(lambda: node.show("a").events == 3)
        send(shop, "back", "bike" if language == "python" else {"item": "bike"})
        assert (node.wait("a").result, shop.states()) == ("reminded", ["delivered"])
    for _ in range(2):
        with shop.node(backup) as node:
            assert resume_all(node) == ([], "reminded")
            assert shop.states() == ["delivered"]


def with_discounts() -> Flow[list[int]]:
    """Collect discounts by either kind of message, until the return."""
    discounts = []
    while True:
        won = yield from Race(
            None,
            back=ReceiveSignal("back"),
            update=Update("discount", int),
            signal=ReceiveSignal("coupon", int),
        )
        if won.name == "back":
            return discounts
        discounts.append(won.value)


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("then", ["resume", "bulk resume", "reopen"])
def test_in_a_closed_cluster_a_lost_request_can_precede_a_signal(shop, tmp_path, monkeypatch, then):
    """The run parks before each signal, with its time. Each way to continue keeps their order."""
    rental = durable("rental")(with_discounts)
    shop.workflows, data = [rental], tmp_path / "new"
    with monkeypatch.context() as patch, shop.node() as node:
        patch.setattr(outbox, "now", count(1_000_000_000_000).__next__)
        node.start(rental, id="a")
        backup = shop.backup(node)
        node.update("a", "discount", 1)
        send(shop, "coupon", 2)
        send(shop, "back")
        assert (node.wait("a").result, shop.states()) == ([1, 2], ["delivered"] * 2)
    with shop.node(backup, data=data, closed=True) as node:
        assert "sent at 2001-09-09T01:46:40.000+00:00" in parked(node, "a")
        assert shop.states() == ["delivered"] * 2
        node.update("a", "discount", 1)
        until(lambda: node.show("a").status == "parked")
        if then == "resume":
            assert resume_all(node) == (["signal"] * 2, [1, 2])
        if then == "bulk resume":
            command = ["bulk", "resume", "--yes", "--node", str(data)]
            until(lambda: cli.main(command, ends_process=False) == 0 and node.show("a").ended)
        node.reopen()
        until(lambda: node.show("a").ended)
        assert node.wait("a").result == [1, 2]


def lose_a_coupon(shop):
    """Return a backup of a run, after which the outbox has delivered a coupon and the return."""
    shop.workflows = [durable("rental")(with_discounts)]
    with shop.node() as node:
        node.start("rental", id="a")
        backup = shop.backup(node)
        send(shop, "coupon", 2)
        shop.states()
        send(shop, "back")
        assert (node.wait("a").result, shop.states()) == ([2], ["delivered"] * 2)
    return backup


def test_a_run_that_is_parked_before_a_signal_can_migrate(shop):
    """The move does not count as a resume."""
    backup = lose_a_coupon(shop)
    shop.workflows = [second := durable("rental", version=2)(with_discounts)]
    with shop.node(backup, closed=True) as node:
        until(lambda: takes_new_runs(node, second))
        assert "sent at" in parked(node, "a")
        node.migrate("a", 2)
        assert resume_all(node) == (["signal"] * 2, [2])
        assert node.show("a").version == 2


def test_a_worker_delivers_a_signal_again_with_its_time(shop, tmp_path):
    """Its node knows no database."""
    backup, data = lose_a_coupon(shop), tmp_path / "new"
    assert cli.main(["restore", str(backup), "--data", str(data)], ends_process=False) == 0
    activities = Registry(activities=[activity("post")(shop.sql.transactional(shop._post))])
    options = {"listen": "127.0.0.1:0", "http": "127.0.0.1:0", "trust": "all"}

    async def resume_beside_a_worker(node):
        async with Worker(activities, node.url):
            return await asyncio.to_thread(resume_all, node)

    with (
        BlockingNode(Registry(workflows=shop.workflows), data=data, **options) as node,
        as_operator(node),
    ):
        assert asyncio.run(resume_beside_a_worker(node)) == (["signal"] * 2, [2])


def with_cleaning() -> Flow[None]:
    """Post a deposit, and from version 2 on a fee."""
    yield from post("deposit")
    if run_version() >= 2:
        yield from post("cleaning")


FIRST, SECOND, THIRD = (durable("rental", version=version)(with_cleaning) for version in (1, 2, 3))


def takes_new_runs(node, code):
    """Return whether a version is active."""
    return any(each.version == code.version and each.share == 100 for each in node.definitions())


def start_after_a_backup(shop, data, code):
    """Back up a cluster with version 1, complete a run on ``code``, and return the backup."""
    shop.workflows = [FIRST]
    with shop.node(data=data) as node:
        backup = shop.backup(node)
    shop.workflows = [code]
    with shop.node(data=data) as node:
        until(lambda: takes_new_runs(node, code))
        with shop.engine.begin() as connection:
            shop.sql.start(connection, "rental", id="a")
        assert (ended(node, "a").version, shop.states()) == (code.version, ["delivered"])
    return backup


@pytest.mark.in_ci("postgres")
@pytest.mark.parametrize("shop", ["sqlite", "postgres", "mariadb"], indirect=True)
def test_a_start_keeps_its_version_after_a_release(shop, tmp_path):
    """It does not take the steps that the release has added. A new row does."""
    backup = start_after_a_backup(shop, tmp_path / "lost", FIRST)
    shop.workflows = [SECOND]
    with shop.node(backup) as node:
        assert (ended(node, "a").version, shop.entries()) == (1, ["deposit"])
        until(lambda: takes_new_runs(node, SECOND))
        with shop.engine.begin() as connection:
            shop.sql.start(connection, "rental", id="b")
        assert ended(node, "b").version == 2


@pytest.mark.parametrize("remedy", ["release", "row"])
def test_a_start_waits_for_a_version_that_was_lost(shop, tmp_path, remedy):
    """Its row names both remedies."""
    backup = start_after_a_backup(shop, tmp_path / "lost", SECOND)
    shop.workflows = [FIRST if remedy == "release" else THIRD]
    with shop.node(backup, data=tmp_path / "new"):
        (error,) = until(lambda: shop.query("select error from raftoral_outbox where error > ''"))
        assert "on version 2. Deploy that version, or set this row's `version`" in error
    if remedy == "release":
        shop.workflows = [SECOND]
    else:
        shop.query("update raftoral_outbox set version = 3")
    with shop.node(data=tmp_path / "new") as node:
        assert ended(node, "a").version == shop.workflows[0].version
    assert shop.entries() == ["cleaning", "deposit"]


def test_a_restored_cluster_can_roll_back(shop, tmp_path):
    """Its node is new, but the cluster has run that code. Runs of the later version park."""
    first, second = (durable("rental", version=version)(remind_once) for version in (1, 2))
    for code in (first, second):
        shop.workflows = [code]
        with shop.node(data=tmp_path / "lost") as node:
            node.start_run("rental", id=f"v{code.version}", version=code.version)
            until(lambda run_id=f"v{code.version}": node.show(run_id).events == 3)
            backup = shop.backup(node)
    with shop.node(backup, data=tmp_path / "new"):
        shop.workflows = [first]
    with shop.node(data=tmp_path / "new") as node:
        node.signal("v1", "back", "bike")
        assert node.wait("v1").result == "reminded"
        assert until(lambda: node.show("v2").status == "parked")
