"""The command of a storage-only node, and its process beside encrypted application nodes."""

import asyncio
import subprocess
import sys
from contextlib import AsyncExitStack

import httpx
import pytest
from sqlalchemy import create_engine, text

from raftoral import (
    AsyncClient,
    CallWorkflow,
    Compute,
    Node,
    ReceiveSignal,
    Registry,
    UsageError,
    Worker,
    activity,
    durable,
)
from raftoral.cli import main as command
from raftoral.security.keys import KeyRing
from raftoral.sqlalchemy import Transactions
from tests.harness.bench.processes import Member, free_port
from tests.storage.searching import contents
from tests.waiting import until_async

SECRET = "4111-card-number"
RIGHT = "--data d --join 127.0.0.1:1"


def raftoral(*arguments):
    """Run a command that must succeed."""
    subprocess.run([sys.executable, "-m", "raftoral", *map(str, arguments)], check=True)


@pytest.mark.parametrize(
    ("given", "variables", "problem", "right"),
    [
        ("", {}, "needs --data; it needs --join", "--data FOLDER --join HOST:PORT"),
        (f"{RIGHT} --app a.py", {}, "runs no application, so remove --app", RIGHT),
        (RIGHT, {"RAFTORAL_APP": "a.py"}, "--app (from environment, RAFTORAL_APP)", RIGHT),
        (f"{RIGHT} --expect 3 --insecure", {}, "remove --expect", f"{RIGHT} --insecure"),
        (f"{RIGHT} --bootstrap", {}, "remove --bootstrap", RIGHT),
        (f"{RIGHT} --encryption k --no-dev", {}, "needs no key, so remove --encryption.", RIGHT),
        ("--config n.toml", {}, "remove --retention (from n.toml)", "--config n.toml"),
    ],
)
def test_a_wrong_setting_is_refused_with_the_right_command(
    tmp_path, monkeypatch, capsys, given, variables, problem, right
):
    """Nothing is written."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "n.toml").write_text('data = "d"\njoin = ["127.0.0.1:1"]\nretention = "1d"\n')
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert command(["start", "--storage-only", *given.split()]) == 2
    printed = capsys.readouterr().err
    assert problem in printed
    assert f"Run `raftoral start --storage-only {right}`" in printed
    assert not (tmp_path / "d").exists()


@pytest.mark.long
def test_a_certificate_for_another_name_is_refused_with_the_right_command(tmp_path, monkeypatch):
    """A node that has started without a name is `node-1`."""
    monkeypatch.chdir(tmp_path)
    right = "certs issue node-1 --host 127.0.0.1"
    for line in ("certs init --cluster shop", "certs issue n1 --host 127.0.0.1", right):
        assert command(line.split()) == 0

    async def start(**options):
        async with Node(data="data", groups=1, **options):
            pass

    asyncio.run(start())
    with pytest.raises(UsageError, match=f"`raftoral {right}`"):
        asyncio.run(start(tls="certs/n1"))
    asyncio.run(start(tls="certs/node-1"))


class OwnCodec(KeyRing):
    """A codec that `raftoral start` could not take."""


@activity("shout")
def shout(card: str) -> str:
    """Run on the worker."""
    return f"{card}!"


@durable
def booking(card: str):
    """Take a step on the worker, and a transactional one."""
    return (yield from Compute("book", "book", (yield from Compute("shout", "shout", card))))


@durable
def order(card: str):
    """Book in a child, and wait."""
    booked = yield from CallWorkflow("booking", booking, card)
    yield from ReceiveSignal("go")
    return booked


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.parametrize("codec", [OwnCodec, KeyRing])
def test_without_a_key_it_holds_no_readable_value_but_can_back_up_all(tmp_path, codec):
    """A worker and transactional steps continue without one application node."""
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    sql = Transactions(engine)
    sql.create_table()
    with engine.begin() as connection:
        connection.execute(text("create table ledger (card text)"))

    @activity("book")
    @sql.transactional
    def book(connection, card: str) -> str:
        connection.execute(text("insert into ledger values (:card)"), {"card": card})
        return card

    def node(name, **options):
        registry = Registry(workflows=[order, booking], activities=[book])
        options |= {"encryption": codec(tmp_path / "keys"), "http": "127.0.0.1:0", "trust": "user"}
        return Node(registry, data=tmp_path / name, **options)

    def ledger():
        with engine.connect() as connection:
            return sorted(connection.execute(text("select card from ledger")).scalars())

    raftoral("keys", "create", tmp_path / "keys")
    seed, peers, http = (f"127.0.0.1:{free_port()}" for _ in range(3))
    third = Member(3, tmp_path, peers, http, (seed,), storage_only=True)
    third.arguments = ("--storage", "sqlite")
    cards = {f"order-{number}": f"{SECRET}-{number}" for number in range(8)}

    async def book_and_back_up(stack):
        first = await stack.enter_async_context(node("first", listen=seed, groups=3))
        second = await stack.enter_async_context(node("second", listen="127.0.0.1:0", join=seed))
        third.start()
        stack.callback(third.kill)

        async def is_complete():
            return (await first.status()).survives == 1

        await until_async(is_complete)
        urls = [third.url, second.url]
        await stack.enter_async_context(Worker(Registry(activities=[shout]), urls))
        client = await stack.enter_async_context(AsyncClient(urls, patience=30))
        for run_id, card in cards.items():
            await client.start(order, card, id=run_id)
            if run_id == "order-3":
                assert not [each for each in (await first.status()).warnings if "key" in each.code]
                await first.stop()
        await until_async(lambda: len(ledger()) >= len(cards))
        page = await asyncio.to_thread(httpx.get, f"{third.url}/cluster", timeout=60)
        assert "<small>storage-only</small>" in page.text
        await asyncio.to_thread(raftoral, "backup", tmp_path / "backup", "--node", third.url)

    async def main():
        async with AsyncExitStack() as stack:
            await book_and_back_up(stack)
        raftoral("restore", tmp_path / "backup", "--data", tmp_path / "restored")
        async with node("restored") as restored:
            await restored.reopen()
            for run_id, card in cards.items():
                await restored.signal(run_id, "go")
                assert (await restored.wait(run_id, timeout=60)).result == f"{card}!"

    asyncio.run(main())
    assert ledger() == [f"{card}!" for card in cards.values()]
    engine.dispose()
    stored = contents(tmp_path / "node-3") + third.log.read_bytes()
    assert (b"order-7" in stored, SECRET.encode() in stored) == (True, False)
