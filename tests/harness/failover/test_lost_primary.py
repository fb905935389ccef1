"""With each driver, and however the primary is lost, steps and the outbox finish once and without a command.

The router moves only new connections, and only some time after the promotion. So every pool is full of stale ones.
"""

import time
from contextlib import ExitStack, closing
from functools import partial

import pytest
import sqlalchemy as sa

from raftoral import Client
from raftoral.sqlalchemy import Transactions
from tests.harness.bench.processes import Cluster
from tests.harness.failover.check import APP, judge
from tests.harness.failover.servers import Router, running_pair
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.processes]

STACKS = (
    *("psycopg", "psycopg+ping", "psycopg2", "psycopg_async", "asyncpg"),
    *("django", "django+persistent", "django+pool", "django+psycopg2"),
)
LOSSES = ("killed", "frozen", "demoted", "writable")
POOL = 4
ROUTER_LAG_S = 3


def engine_of(port):
    """Return the engine of a web process that reaches one server."""
    url = f"postgresql+psycopg://test@127.0.0.1:{port}/postgres"
    return sa.create_engine(url, poolclass=sa.NullPool)


def order(port, name):
    """Start a transfer through the outbox, without waiting for a standby."""
    engine = engine_of(port)
    with engine.begin() as connection:
        connection.exec_driver_sql("set local synchronous_commit = local")
        Transactions(engine, outbox=True).start(connection, "transfer", [name], id=name)


@pytest.mark.in_ci("asyncpg-killed")
@pytest.mark.parametrize(("stack", "loss"), [(stack, loss) for stack in STACKS for loss in LOSSES])
def test_work_continues_on_the_new_primary(tmp_path, stack, loss):
    """Steps are between two statements at the loss. An order that only the old primary has is never delivered."""
    mails, pause, names = tmp_path / "mails", tmp_path / "pause", []
    mails.touch()
    with ExitStack() as running:
        pair = running.enter_context(running_pair())
        pair.query("create table ledger (transfer text, what text)")
        Transactions(engine_of(pair.port), outbox=True).create_table()
        pair.add_standby()
        pair.require()
        router = running.enter_context(closing(Router(pair.port)))
        environment = {"BANK_STACK": stack, "BANK_PORT": str(router.port), "BANK_POOL": str(POOL)}
        environment |= {"BANK_MAILS": str(mails), "BANK_IS_IMPATIENT": "1"}
        options = {"size": 1, "in_memory": True, "arguments": ("--groups", "1")}
        cluster = running.enter_context(
            Cluster(tmp_path, app=APP, environment=environment, **options)
        )
        client = running.enter_context(Client([cluster.members[0].url]))

        def start(kind, count):
            for name in (f"{kind}-{number}" for number in range(count)):
                client.start_run("transfer", [name], id=name)
                names.append(name)

        start("before", 2 * POOL)
        order(pair.port, "ordered-before")
        assert judge(pair.query, client, mails, [*names, "ordered-before"]) == {}

        pause.touch()
        start("paused", POOL // 2)
        until(lambda: len([*tmp_path.glob("paused-*")]) == POOL // 2)
        pair.cut_off_standby()
        order(pair.port, "unreplicated")
        if loss == "killed":
            pair.crash()
        elif loss == "frozen":
            running.enter_context(pair.frozen_primary())
        elif loss == "demoted":
            pair.demote()
        pause.unlink()
        pair.promote_beside()
        start("during", POOL)
        time.sleep(ROUTER_LAG_S)
        router.target = pair.standby_port
        start("after", POOL)
        order(pair.standby_port, "ordered-after")

        query = partial(pair.query, port=pair.standby_port)
        names += ["ordered-before", "ordered-after"]
        assert judge(query, client, mails, names, calm_s=90) == {}
        runs = {each.id: each.status for each in client.list()}
        assert runs == dict.fromkeys(names, "completed")
        # Once the rest is quiet, only a poll can notice that its connection is stale.
        order(pair.standby_port, "ordered-last")
        assert judge(query, client, mails, ["ordered-last"], calm_s=90) == {}
