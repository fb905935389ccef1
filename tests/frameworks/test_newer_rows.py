"""Rows of the outbox that the code of the node does not accept."""

import pytest

from raftoral import BlockingNode, ReceiveSignal, Registry, UsageError, durable
from raftoral.registry.apps import load_file
from raftoral.sqlalchemy import Transactions
from raftoral.transactions import outbox, relay
from tests.frameworks.restores import account, ended
from tests.frameworks.restores import shop as shop
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("frameworks")]

RELEASE = """
from dataclasses import dataclass
from typing import Literal
from raftoral import ReceiveSignal, durable

@dataclass
class Box:
    size: Literal[{sizes}] = "s"
    {field}

@durable(version={version})
def ship(box: Box{parameter}):
    first = yield from ReceiveSignal("add", Box)
    second = yield from ReceiveSignal({signal!r}, Box)
    return [f"{{each.size}}{{getattr(each, 'label', '')}}" for each in (box, first, second)]
"""
INVALID = "select id from raftoral_outbox where state = 'pending' and error like 'InvalidInput%'"


def test_the_rows_of_a_newer_release_wait_for_it_however_old_they_are(shop, tmp_path, monkeypatch):
    """Each run needs another part of that release."""
    monkeypatch.setattr(relay, "INVALID_HOLD_S", 0.0)
    (tmp_path / "ship_old.py").write_text(
        RELEASE.format(sizes="'s'", field="", version=1, parameter="", signal="add")
    )
    (tmp_path / "ship_new.py").write_text(
        RELEASE.format(
            sizes="'s', 'l'", field="label: str = ''", version=2, parameter=", n=0", signal="last"
        )
    )
    old, new = load_file(tmp_path / "ship_old.py"), load_file(tmp_path / "ship_new.py")
    starts = {
        "parameter": (new.ship, [new.Box(), 1], "s"),
        "name": ("ship", [{}, 1], "s"),
        "field": (new.ship, [new.Box(label="!")], "s!"),
        "member": (new.ship, [new.Box("l")], "l"),
        "signals": ("ship", [{}], "s"),
    }
    with shop.engine.begin() as connection:
        for run_id, (code, given, _) in starts.items():
            shop.sql.start(connection, code, given, id=run_id)
            shop.sql.signal(connection, run_id, "add", new.Box(label="1"))
            shop.sql.signal(connection, run_id, "last", {})
    shop.workflows = [old.ship]
    with shop.node(data=tmp_path / "data"):
        until(lambda: sorted(shop.query(INVALID)) == [1, 4, 7, 10, 14, 15])
    shop.workflows = [new.ship]
    with shop.node(data=tmp_path / "data") as node:
        assert set(shop.states()) == {"delivered"}
        for run_id, (_, _, first) in starts.items():
            assert ended(node, run_id).result == [first, "s1", "s"]


@pytest.mark.parametrize("page", [1, 100])
def test_a_mistaken_row_holds_up_its_run_only_for_a_while(shop, monkeypatch, page):
    """It is refused when a later row passes it, or when its run ends."""
    monkeypatch.setattr(outbox, "BATCH", page)
    with shop.engine.begin() as connection:
        shop.sql.start(connection, "account", ["many"], id="a")
        shop.sql.signal(connection, "a", "transfer", "for the mistaken start")
        shop.sql.start(connection, account, id="a")
        shop.sql.signal(connection, "a", "tranfser", "misspelt")
        shop.sql.signal(connection, "a", "transfer", "1")
        shop.sql.start(connection, account, id="b")
        shop.sql.signal(connection, "b", "transfer", [])
    with shop.node() as node:
        until(lambda: sorted(shop.query(INVALID)) == [1, 7])
        assert [run.id for run in node.list()] == ["b"]
        monkeypatch.setattr(relay, "INVALID_HOLD_S", 0.0)
        assert ended(node, "a").status == "completed"
        node.terminate("b")
        refused = [id for id, state in enumerate(shop.states(), 1) if state == "refused"]
    assert refused == [1, 2, 4, 7]
    assert shop.entries() == ["-1", "1"]


def test_invalid_rows_can_be_refused_at_once(shop):
    """The next signal then does not wait, as in release 0.5."""

    @durable
    def confirm():
        return (yield from ReceiveSignal("code", int))

    with pytest.raises(UsageError, match='"wait" or "refuse"'):
        Transactions(shop.engine, invalid_rows="drop")
    sql = Transactions(shop.engine, outbox=True, invalid_rows="refuse")
    with shop.engine.begin() as connection:
        sql.start(connection, confirm, id="a")
        sql.signal(connection, "a", "code", "12x")
        sql.signal(connection, "a", "code", 123)
    with BlockingNode(
        Registry(workflows=[confirm], databases=[sql]), data=":memory:", listen="127.0.0.1:0"
    ) as node:
        assert shop.states() == ["delivered", "refused", "delivered"]
        assert ended(node, "a").result == 123
