"""The helpers of `test_standbys.py` that other tests use too."""

import pytest
import sqlalchemy as sa

from raftoral.sqlalchemy import Transactions
from raftoral.transactions import (
    loss_report,
    relay,
)
from tests.harness.failover.servers import WAITING, running_pair


@pytest.fixture(scope="module")
def postgres_pair():
    """Return a primary with a standby."""
    with running_pair() as pair:
        pair.add_standby()
        yield pair


@pytest.fixture
def pair(postgres_pair, monkeypatch):
    """Return empty servers, whose standby is connected and synchronous."""
    monkeypatch.setattr(relay, "POLL_S", 0.1)
    monkeypatch.setattr(relay, "RETRY_S", 0.1)
    monkeypatch.setattr(loss_report, "POLL_S", 0.25)
    postgres_pair.query("create table ledger (entry text)")
    postgres_pair.require()
    yield postgres_pair
    postgres_pair.set("synchronous_standby_names", "")
    postgres_pair.connect_standby()
    others = "backend_type = 'client backend' and pid <> pg_backend_pid()"
    postgres_pair.query(f"select pg_terminate_backend(pid) from pg_stat_activity where {others}")
    postgres_pair.query("drop schema public cascade; create schema public")


def url_of(pair, driver="psycopg", user="test"):
    """Return the URL of the primary."""
    return f"postgresql+{driver}://{user}@127.0.0.1:{pair.port}/postgres"


def tables_of(pair):
    """Create the tables, and return them on an engine without a pool."""
    sql = Transactions(sa.create_engine(url_of(pair), poolclass=sa.NullPool), outbox=True)
    sql.create_table()
    return sql


def waiting_sessions(pair):
    """Return each session whose commit waits for the standby, with the start of that commit."""
    return {*pair.query(f"select pid, query_start {WAITING}")}
