"""A restored run does not repeat a transactional step whose row the lost cluster may have purged."""

import time

import pytest

from raftoral import Flow, ReceiveSignal, durable
from raftoral.sqlalchemy import Transactions
from tests.frameworks.restores import parked, post, shop  # noqa: F401
from tests.waiting import until


@durable
def payout(text: str) -> Flow[None]:
    """Write two entries after a signal."""
    yield from ReceiveSignal("go")
    yield from post(f"{text}1")
    yield from post(f"{text}2")


@pytest.fixture
def bank(shop):  # noqa: F811
    """Return a shop without an outbox."""
    shop.sql, shop.workflows = Transactions(shop.engine), [payout]
    return shop


def pay_and_purge(bank, node, run_id):
    """Complete a run, and purge its rows."""
    node.signal(run_id, "go")
    node.wait(run_id)
    assert bank.sql.purge(node, older_than="0s") == 2


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("shop", ["sqlite", "postgres", "mariadb"], indirect=True)
def test_each_step_without_a_row_waits_for_a_verdict(bank, tmp_path):
    """That outlasts the restored cluster's own purges, and a restart. New runs are not affected."""
    with bank.node() as node:
        for id in ("done", "open"):
            node.start(payout, id, id=id)
        backup = bank.backup(node)
        pay_and_purge(bank, node, "done")
    with bank.node(backup, tmp_path / "new") as node:
        until(
            lambda: bank.query(
                "select 1 from raftoral_results where run_id = '' and arguments > ''"
            )
        )
        node.start(payout, "new", id="new")
        pay_and_purge(bank, node, "new")
    with bank.node(data=tmp_path / "new") as node:
        for id in ("done", "open"):
            node.signal(id, "go")
            assert "rows were purged after the backup" in parked(node, id)
        node.resume("open")
        node.resolve("done", "done1", "done", result=None)
        until(lambda: node.show("done").reason.endswith("(done2)"))
        bank.query("delete from entries where entry = 'done2'")
        node.resume("done")
        assert [node.wait(id).status for id in ("done", "open")] == ["completed"] * 2
        assert not node.show("done").losses
    assert bank.entries() == ["done1", "done2", "new1", "new2", "open1", "open2"]


def test_purges_before_the_backup_and_after_the_restore_park_nothing(bank):
    """The run's group has been idle since before the first."""
    with bank.node() as node:
        for id in ("open", "early"):
            node.start(payout, id, id=id)
        pay_and_purge(bank, node, "early")
        time.sleep(0.002)
        backup = bank.backup(node)
    with bank.node(backup) as node:
        node.start(payout, "new", id="new")
        pay_and_purge(bank, node, "new")
        node.signal("open", "go")
        assert node.wait("open").status == "completed"
