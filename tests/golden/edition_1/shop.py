"""The activities of the stored runs. They work with release 1.2.0 and with today's."""

import asyncio
import os

from pydantic_ai import Agent
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.pool import NullPool

from raftoral import activity
from raftoral.agents import Durable
from raftoral.sqlalchemy import Transactions

ATTEMPTS = []
LEDGER = []
"""The activity and the argument of each attempt, and of each that has done its work."""
FAULTS = {}
"""How the attempts of an activity fail: by its name, or by that and its argument."""


class Declined(Exception):
    """The work was refused."""


async def work(name, what):
    """Do some work, unless `FAULTS` prevents that."""
    ATTEMPTS.append((name, what))
    fault = FAULTS.get((name, what)) or FAULTS.get(name)
    if fault == "declined":
        raise Declined(what)
    if fault == "down":
        raise ConnectionRefusedError(what)
    LEDGER.append((name, what))
    if fault == "lost":
        raise ConnectionResetError("the response was lost")
    if fault == "hangs":
        await asyncio.sleep(3600)
    return f"{name} {what}"


def _declare(name, **options):
    async def function(what: str) -> str:
        return await work(name, what)

    function.__name__ = function.__qualname__ = name
    return activity(f"shop.{name}", **options)(function)


card, invoice, reserve, release = map(_declare, ("card", "invoice", "reserve", "release"))
ship = _declare("ship", raises=Declined)
remote_card = _declare("remote_card", remote=True)


@activity("shop.lookup")
async def lookup(what: str) -> list[str]:
    """Find nothing."""
    await work("lookup", what)
    return []


@activity("shop.free")
async def free(seats: list[str]) -> str:
    """Free some seats."""
    return await work("free", "+".join(seats))


# ------------------------------------------------------------------ an agent
async def _respond(messages, _info):
    if len(messages) == 1:
        await work("model", "first")
        return ModelResponse([ToolCallPart("refund", {}, "call-1")])
    await work("model", "second")
    return ModelResponse([TextPart("refunded")])


async def refund() -> str:
    """Pay the customer."""
    return await work("refund", "agent")


desk = Agent(
    FunctionModel(_respond), name="desk", tools=[refund], capabilities=[Durable(by="deps")]
)


@activity("shop.ask")
async def ask(ticket: str) -> str:
    """Let the agent handle a ticket."""
    return (await desk.run("refund me", deps=ticket)).output


# ------------------------------------------------------------------ a database
engine = create_engine(f"sqlite:///{os.environ['SHOP_DATABASE']}", poolclass=NullPool)
sessions = sessionmaker(engine)
sql = Transactions(sessions)


@activity("shop.book")
@sql.transactional
def book(session: Session, what: str) -> str:
    """Write a row."""
    session.execute(text("insert into entries values (:what)"), {"what": what})
    return f"booked {what}"


ALL = [card, invoice, reserve, release, ship, lookup, free, ask, book]
