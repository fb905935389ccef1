"""Checks for MariaDB tables as release 0.5 has left them. Each takes a backend of `contract`."""

from contextvars import Context
from itertools import count

import pytest

from raftoral import UsageError
from raftoral.replay.activity.context import ActivityContext, attempt_context
from raftoral.replay.transactional import StepInfo
from raftoral.runtime.execution.activities.results import PlainResults
from raftoral.transactions.rows import as_mariadb_uuid, key_from
from tests.frameworks import contract

TABLES = ("raftoral_results", "raftoral_outbox")


def runs_with_two_keys():
    """Yield run ids, each with the original and the changed key of its step in `attempt`."""
    for number in count():
        key = key_from(f"r{number}", "1", 0, "write", "")
        if key != as_mariadb_uuid(key):
            yield f"r{number}", key, as_mariadb_uuid(key)


def attempt(function, run_id, item=None, **info):
    """Call a transactional function as an attempt of a run."""
    context = ActivityContext(run_id, 0, "write", 1, 1)
    context.pulse.results = PlainResults(StepInfo("1", **info))
    return Context().run(lambda: attempt_context.set(context) and function(item or run_id))


def check_keys(backend):
    """A step commits once, whatever the column's type and the form of its row's key. A new row has the changed form."""
    runs = runs_with_two_keys()
    for column in ("char(32)", "uuid"):
        backend.query("delete from raftoral_results")
        backend.query(f"alter table raftoral_results modify `key` {column} not null")
        run_id, original, changed = next(runs)
        assert attempt(backend.write, run_id) == f"{run_id} 1"
        ((key,),) = backend.query("select `key` from raftoral_results")
        assert key.replace("-", "") == changed
        for form in (changed,) if column == "uuid" else (changed, original):
            backend.query(f"update raftoral_results set `key` = '{form}'")
            assert attempt(backend.write, run_id) == f"{run_id} 1"
            assert backend.query("select count(*) from raftoral_results") == [(1,)]


def narrow(backend, character_set="latin1"):
    """Empty the tables, and give them a character set."""
    for table in TABLES:
        backend.query(f"delete from {table}")
        backend.query(f"alter table {table} convert to character set {character_set}")


def check_text(backend, signal, character_set="latin1"):
    """Steps work before the migration, and a signal that would be changed is refused until then."""
    narrow(backend, character_set)
    shapes = [backend.query(f"show columns from {table}") for table in TABLES]
    signal("café", "go")
    for run_id, name in (("🍎", "go"), ("a", "🍎")):
        with pytest.raises(UsageError, match=r"cannot hold '🍎'.*migrate"):
            signal(run_id, name)
    with contract.node_of(backend) as node:
        assert node.run(contract.order, "apple", 2, id="lost-🍎") == "apple 1"
        contract.behaviours["pear"] = lambda: 1 / (contract.calls["pear"] - 1) and "ripe"
        node.start(contract.order, "pear", id="🍐")
        assert contract.give_up(node, "🍐").name == "ZeroDivisionError"
        assert backend.purge(node, "0s") == 1
        backend.upgrade()
        assert backend.purge(node, "0s") == 0
        node.retry("🍐")
        assert node.wait("🍐").result == "ripe"
    signal("🍎", "🍐")
    assert backend.query("select run_id from raftoral_results where run_id <> ''") == [("🍐",)]
    sent = backend.query("select run_id, name from raftoral_outbox order by id")
    assert sent == [("café", "go"), ("🍎", "🍐")]
    assert [backend.query(f"show columns from {table}") for table in TABLES] == shapes
