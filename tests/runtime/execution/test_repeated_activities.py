"""What a program can say about an activity that an automatic retry would repeat, or a resend would leave in doubt."""

import asyncio
import sqlite3
from contextlib import closing

import pytest
import requests

from raftoral import Compute, Registry, Saga, WorkflowFailed, activity, durable
from raftoral.runtime.execution.driver import repeated_activities
from tests.harness.bench.processes import free_port
from tests.runtime.control.asks import virtual
from tests.runtime.virtual_node import virtual_node

pytestmark = pytest.mark.long

CHARGES = []


@activity("charge")
async def charge() -> None:
    """Do work that must not repeat."""
    CHARGES.append(1)


@activity("save", idempotent=True)
async def save(file: str) -> None:
    """Insert a row, unless the table is locked."""
    with closing(sqlite3.connect(file, timeout=0)) as database, database:
        database.execute("insert or ignore into payments values (1)")


@activity("charge_and_save")
async def charge_and_save(file: str) -> None:
    """Do both."""
    await charge()
    await save(file)


@durable
def sale(how: str, file: str):
    """Charge and save in the way that ``how`` names."""
    if how == "two steps":
        yield from Compute("charge", charge)
        yield from Compute("save", save, file)
    elif how == "at most once":
        yield from Compute("both", charge_and_save, file).at_most_once()
    elif how == "retry":
        yield from Compute("both", charge_and_save, file).retry(20)
    else:
        yield from Compute("both", charge_and_save, file)


@pytest.mark.parametrize(
    ("how", "is_repeated", "is_held", "warnings"),
    [
        ("plain", True, False, 1),
        ("retry", True, False, 0),
        ("two steps", False, False, 0),
        ("at most once", False, True, 0),
    ],
)
@virtual
async def test_call_then_save(how, is_repeated, is_held, warnings, tmp_path, caplog, monkeypatch):
    """A table is locked for five seconds. Only a repetition that the code has not asked for is logged."""
    monkeypatch.setattr(repeated_activities, "_reported", set())
    CHARGES.clear()
    file = str(tmp_path / "shop.db")
    registry = Registry(workflows=[sale], activities=[charge, save, charge_and_save])
    async with virtual_node(registry) as node:
        with closing(sqlite3.connect(file)) as other:
            other.executescript("create table payments (id primary key); begin exclusive")
            await node.start(sale, how, file, id="r")
            await asyncio.sleep(5)
        await asyncio.sleep(60)
        view = await node.show("r")
    assert (len(CHARGES) > 1, bool(view.held), view.ended) == (is_repeated, is_held, not is_held)
    assert caplog.text.count("runs again from its first line") == warnings


class Down(Exception):
    """The provider cannot be reached."""


@activity("book", raises=(Down,))
async def book(port: int, resends: int, outcome: str) -> None:
    """Send a request to a closed port."""
    with requests.Session() as session:
        session.trust_env = False
        session.mount("http://", requests.adapters.HTTPAdapter(max_retries=resends))
        try:
            session.post(f"http://127.0.0.1:{port}", timeout=5)
        except requests.ConnectionError as cause:
            error = Down()
            if outcome:
                error.outcome = outcome
            raise error from cause


@durable
def trip(port: int, resends: int, outcome: str):
    """Book, or fall back."""
    try:
        yield from Saga(Compute("book", book, port, resends, outcome).compensate(charge))
    except WorkflowFailed:
        return "fallback"


@pytest.mark.parametrize(
    ("resends", "outcome", "result"),
    [(2, "", None), (0, "", "fallback"), (2, "unreached", "fallback")],
)
@virtual
async def test_a_fallback_after_a_client_that_resends(resends, outcome, result):
    """A step with a compensation needs proof that nothing was sent: no resends, or the activity's word."""
    async with virtual_node(Registry(workflows=[trip], activities=[book, charge])) as node:
        await node.start(trip, free_port(), resends, outcome, id="r")
        await asyncio.sleep(3)
        assert (await node.show("r")).result == result
