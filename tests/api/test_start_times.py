"""Tasks, delays and time limits by every path to a real node, and through a restore."""

import asyncio
import time
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import grpc
import httpx
import pytest
import sqlalchemy as sa

from raftoral import BlockingNode, Client, Node, ReceiveSignal, Registry, Worker, activity, durable
from raftoral.api import proto
from raftoral.cli import main
from raftoral.cli.runs import bulk
from raftoral.interface.explanations import why
from raftoral.runtime.backup import rebootstrap
from raftoral.runtime.cluster.dev_clock import DevClock
from raftoral.security.keys import create_ring
from raftoral.sqlalchemy import Transactions
from raftoral.transactions import outbox
from tests.restoring import restore_as_1_2
from tests.waiting import until, until_async

pytestmark = [pytest.mark.long, pytest.mark.processes]

ANYWHERE = dict.fromkeys(("listen", "http", "grpc"), "127.0.0.1:0")
DAY_MS = 86_400_000


@activity("square", task=True, process=True)
def square(n: int = 3) -> int:
    """Be a task in another process."""
    return n * n


@durable
def waits():
    """Wait for a signal."""
    yield from ReceiveSignal("go")


def test_show_names_the_missing_code_of_a_delayed_run(tmp_path):
    """An operator can restore that code before the run is due."""
    with BlockingNode(Registry(workflows=[waits]), data=tmp_path, listen="127.0.0.1:0") as node:
        node.start_run(waits, id="r", delay="1d")
        assert "+00:00. That is in" in str(why(node.show("r"), 0))
    with BlockingNode(Registry(), data=tmp_path, listen="127.0.0.1:0") as node:
        until(lambda: "does not register" in str(why(node.show("r"), 0)))
        assert node.show("r").delayed


@pytest.mark.release
def test_every_path_delays_and_limits_a_task(tmp_path, monkeypatch, capsys):
    """The cluster is encrypted, and a token with the scope `read` sees the times."""
    engine = sa.create_engine(f"sqlite:///{tmp_path}/app.db", poolclass=sa.NullPool)
    sql = Transactions(engine, outbox=True)
    sql.create_table()
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    with engine.begin() as connection:
        sql.start(
            connection, square.task, id="outbox", delay="1d", cancel_after="1h", labels={"a": "b/c"}
        )
    create_ring(tmp_path / "keys")
    registry = Registry(activities=[square], databases=[sql])
    settings = {
        "data": tmp_path / "data",
        "encryption": tmp_path / "keys",
        "groups": 1,
        "dev": True,
    }
    with BlockingNode(registry, **settings, **ANYWHERE) as node:
        monkeypatch.setenv("RAFTORAL_TOKEN", token := node.create_token("all"))
        headers = {"authorization": f"Bearer {token}"}
        body = {"name": "square", "delay": "1d", "cancel_after": "1h"}
        httpx.post(
            f"{node.url}/v1/runs", json=body, headers=headers, trust_env=False
        ).raise_for_status()
        request = proto.message_classes("Start")[0](**body)
        with grpc.insecure_channel(
            node.node.grpc_address, [("grpc.enable_http_proxy", 0)]
        ) as channel:
            call = channel.unary_unary(f"/{proto.PACKAGE}.Raftoral/Start")
            call(request.SerializeToString(), metadata=[*headers.items()], timeout=60)
        with Client(node.url, token=token) as client:
            client.start_run(square.task, id="client", start_at=tomorrow, cancel_after="1h")

        def cli(command):
            return main([*command.split(), "--node", node.url])

        assert cli(f"run square --id cli --start-at {tomorrow.isoformat()} --cancel-after 1h") == 0
        assert cli("run square --start-at 2040-01-01T09:00") != 0
        assert "with a time zone" in capsys.readouterr().err
        assert (
            cli("schedules put s square --when @yearly --start 2190-01-01T00:00Z --cancel-after 1h")
            == 0
        )
        assert cli("schedules show s") == cli("show cli") == 0
        printed = capsys.readouterr().out
        assert ("It starts at" in printed, printed.count("time limit")) == (True, 2)
        assert "raftoral resume" not in printed
        with Client(node.url, token=node.create_token("read")) as reader:
            until(lambda: len(reader.list(status="paused")) == 5)
            for view in reader.list():
                assert 0 <= view.starts_at - tomorrow.timestamp() * 1000 < DAY_MS / 24
                assert view.cancels_at - view.starts_at == DAY_MS / 24
        assert node.show("outbox").labels == {"a": "b/c"}
        node.advance_clock("24h30m")
        assert [node.wait(each.id, 60).result for each in node.list()] == [9] * 5


def test_a_restore_by_release_1_2_starts_nothing_overdue_and_restarts_the_limits(
    tmp_path, monkeypatch
):
    """The lost cluster may have cancelled the one, and completed the other."""

    def node_of(folder):
        registry = Registry(workflows=[waits])
        return BlockingNode(registry, data=folder, groups=1, dev=True, trust="user", **ANYWHERE)

    with node_of(tmp_path / "old") as node:
        for run, delay in (("overdue", "1h"), ("dropped", "1h"), ("future", "30d")):
            node.start_run(waits, id=run, delay=delay)
        node.start_run(waits, id="limited", cancel_after="4h")
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
    later = time.time_ns() + 2 * 3600 * 10**9
    monkeypatch.setattr(rebootstrap, "time", SimpleNamespace(time_ns=lambda: later))
    monkeypatch.setattr(bulk, "NEXT_TIMER_S", 0)
    restore_as_1_2(tmp_path / "backup", tmp_path / "new")
    with node_of(tmp_path / "new") as node:
        node.advance_clock("3h")
        until(
            lambda: (
                {node.show(each).park_code for each in ("overdue", "dropped")} == {"restored_start"}
            )
        )
        node.cancel("dropped")
        assert main(["bulk", "resume", "--yes", "--node", node.url]) == 0
        until(lambda: node.show("overdue").status == "running" and node.show("dropped").ended)
        assert node.show("future").delayed
        limited = node.show("limited")
        assert limited.cancels_at > limited.started_at + limited.cancel_after_ms
        node.cancel("future")
        node.retry("future")
        assert node.show("future").delayed


def test_a_limit_in_the_outbox_counts_from_the_call(tmp_path, monkeypatch):
    """The rows have waited a day for a node, so the task with the shorter limit never runs."""
    engine = sa.create_engine(f"sqlite:///{tmp_path}/app.db", poolclass=sa.NullPool)
    sql = Transactions(engine, outbox=True)
    sql.create_table()
    called_at, calls = outbox.now() - DAY_MS, []

    @activity("note", task=True)
    def note() -> None:
        calls.append("note")

    with monkeypatch.context() as patch, engine.begin() as connection:
        patch.setattr(outbox, "now", lambda: called_at)
        sql.start(connection, note.task, id="late", cancel_after="1h")
        sql.start(connection, waits, id="open", cancel_after="2d")
    registry = Registry(workflows=[waits], activities=[note], databases=[sql])
    with BlockingNode(registry, data=":memory:", groups=1, listen="127.0.0.1:0") as node:
        until(lambda: len(node.list()) == 2)
        assert (node.wait("late", 60).status, calls) == ("cancelled", [])
        assert node.show("open").cancels_at == called_at + 2 * DAY_MS


def test_a_worker_runs_a_delayed_task_and_is_stopped_at_the_limit(tmp_path, monkeypatch):
    """The cluster is encrypted. A task whose limit passes without a worker never runs."""
    started, stopped = [], []
    # The limit must pass during an attempt.
    monkeypatch.setattr(DevClock, "_check_no_attempt", lambda _: None)

    async def greet(name: str) -> str:
        started.append(name)
        try:
            await asyncio.sleep(3600 * (name == "slow"))
        finally:
            stopped.append(name)
        return f"hello {name}"

    declared = activity("greet", task=True, remote=True, idempotent=True)(greet)
    registry = Registry(activities=[declared])
    create_ring(tmp_path / "keys")
    # A node that registers the activity would take its steps too.
    only_task = Registry(workflows=[declared.task])
    node = Node(
        only_task, data=":memory:", encryption=tmp_path / "keys", groups=1, dev=True, **ANYWHERE
    )

    async def attempts_of(run_id):
        return (await node.show(run_id)).attempts

    async def scenario():
        async with node:
            # Until a worker has offered the activity, a run parks, which suspends its limit.
            async with Worker(registry, node.url, token=await node.create_token("work")):
                await node.start_run(declared.task, ["first"], id="first")
                assert (await node.wait("first", 60)).result == "hello first"
            started.clear()
            stopped.clear()
            await node.start_run(declared.task, ["later"], id="later", delay="1d")
            await node.start_run(declared.task, ["never"], id="never", cancel_after="1h")
            await until_async(lambda: attempts_of("never"))
            await node.advance_clock("2h")
            assert (await node.wait("never", 60)).status == "cancelled"
            async with Worker(registry, node.url, token=await node.create_token("work")):
                await node.start_run(declared.task, ["slow"], id="slow", cancel_after="1h")
                await until_async(lambda: started)
                await node.advance_clock("2h")
                assert (await node.wait("slow", 60)).status == "cancelled"
                assert await until_async(lambda: stopped) == started == ["slow"]
                await node.advance_clock("1d")
                assert (await node.wait("later", 60)).result == "hello later"

    asyncio.run(scenario())
    assert started == ["slow", "later"]
