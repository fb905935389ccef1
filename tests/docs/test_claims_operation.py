"""Statements of the reference pages on transactions, clusters, monitoring and access."""

import httpx
import pytest
from sqlalchemy import Connection, create_engine, text

from raftoral import (
    BlockingNode,
    Client,
    Compute,
    Flow,
    Forbidden,
    InvalidInput,
    Registry,
    Sleep,
    UsageError,
    activity,
    durable,
)
from raftoral.sqlalchemy import Transactions

ANY_PORT = "127.0.0.1:0"


@durable
def salary(name: str) -> Flow[int]:
    """Return a value that a viewer may not see."""
    yield from Sleep("1ms")
    return 5000


@pytest.fixture(scope="module")
def node():
    """A node with an HTTP API and a completed run."""
    with BlockingNode(
        Registry.of(salary), data=":memory:", listen=ANY_PORT, http=ANY_PORT, groups=2
    ) as node:
        node.run(salary, "Ann", id="s-1")
        yield node


def test_probes_need_no_token_and_metrics_need_read(node):
    """monitoring.md, "Health checks" and "Prometheus metrics"."""
    with httpx.Client(base_url=node.node.url, trust_env=False) as http:
        for probe in ("/livez", "/healthz", "/readyz"):
            assert http.get(probe).status_code == 200
        assert http.get("/metrics").status_code == 401
        headers = {"Authorization": f"Bearer {node.create_token('read')}"}
        assert "raftoral_ready 1.0" in http.get("/metrics", headers=headers).text


def test_a_token_with_only_read_sees_no_result_and_starts_no_run(node):
    """access.md, "API tokens and permissions"."""
    with Client(node.node.url, token=node.create_token("read")) as viewer:
        assert viewer.show("s-1").hidden
        with pytest.raises(Forbidden):
            viewer.run(salary, "Bob")


def test_a_refused_growth_raises_the_listed_error(node):
    """cluster.md, "Add groups"."""
    with pytest.raises(UsageError):
        node.grow_groups(1)
    with pytest.raises(InvalidInput):
        node.grow_groups(257)
    assert len(node.status().groups) == 3


def test_an_allowed_write_to_another_database_is_repeated(tmp_path):
    """transactions.md, "What happens exactly once"."""
    engine, other = (create_engine(f"sqlite:///{tmp_path}/{name}.db") for name in "ab")
    for each in (engine, other):
        with each.begin() as connection:
            connection.execute(text("create table marks (n integer)"))
    sql, attempts = Transactions(engine), []
    sql.create_table()

    @activity("claims.mark")
    @sql.transactional
    def mark(connection: Connection) -> None:  # raftoral: allow RPY38 because it may be repeated
        connection.execute(text("insert into marks values (1)"))
        with other.begin() as second:
            second.execute(text("insert into marks values (1)"))
        attempts.append(1)
        if len(attempts) == 1:
            raise ConnectionRefusedError

    @durable
    def marking() -> Flow[None]:
        yield from Compute("mark", mark)

    with BlockingNode(
        Registry.of(marking, mark), data=":memory:", listen=ANY_PORT, groups=1
    ) as node:
        node.run(marking)
    for each, rows in ((engine, 1), (other, 2)):
        with each.connect() as connection:
            assert connection.execute(text("select count(*) from marks")).scalar_one() == rows
        each.dispose()
