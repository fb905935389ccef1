"""The application of the console's tests, and a day in it. The gateway is down while the file `GATEWAY_DOWN` exists."""

from __future__ import annotations

import asyncio
import os
from email.message import Message
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.error import HTTPError

from raftoral import (
    Compute,
    Flow,
    Money,
    Registry,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
    emit,
)
from raftoral.registry.apps import load_file
from raftoral.system.assets import asset
from tests.examples import FIXED_EXAMPLES
from tests.waiting import until

if TYPE_CHECKING:
    from raftoral import Client

ORDER = (
    (FIXED_EXAMPLES / "order.rwf")
    .read_text()
    .replace("CardDeclined timeout", "CardDeclined, Unavailable timeout")
)
"""A gateway that stays down fails the run, with an error that the workflow does not declare."""
FAILED = ["o-7719", "o-7721", "o-7722", "o-7723"]
HOSTILE = "<img src=x onerror=alert(1)> \"'{}?#%"
market = load_file(Path(__file__).with_name("market.py"))
sample = load_file(asset("workflows") / "order.py")


@activity("payments.charge", raises=("CardDeclined",), idempotent=True)
def charge(order: str, amount: Money, card: str) -> str:
    """Fail as the card says."""
    if card == "declined":
        raise WorkflowFailed("CardDeclined", "the bank says no", {"code": "51"})
    if card == "down" and Path(os.environ["GATEWAY_DOWN"]).exists():
        raise WorkflowFailed("Unavailable", "gateway answered 503")
    if card == "unauthorized":
        take(401)
    return f"p-{order}"


@activity("echo")
async def echo(number: int) -> int:
    """Return a number, refuse -1, and take an hour for less."""
    if number == -1:
        raise ConnectionError("gateway refused")
    if number < 0:
        await asyncio.sleep(3_600)
    return number


@activity("bank.take")
def take(status: int) -> str:
    """Fail with an HTTP status while the gateway is down."""
    if Path(os.environ["GATEWAY_DOWN"]).exists():
        reason = HTTPStatus(status).phrase
        with HTTPError("http://bank.test/", status, reason, Message(), None) as error:
            raise error
    return "p-1"


@activity("talk")
async def talk(text: str) -> None:
    """Emit a draft and fail. The next attempt emits the text, by character, and a number that JavaScript rounds."""
    if current_attempt().attempt == 1:
        emit("a draft")
        raise WorkflowFailed("Cut")
    for character in text:
        emit(character)
    emit({"tokens": 2**62 + 1})


@activity("chat.tell", task=True)
def tell(text: str) -> None:
    """Have no channel."""
    raise ValueError("no channel")


@durable
def buggy(key: str) -> Flow[int]:
    """Have a bug."""
    prices = {"tea": (yield from Compute("price", echo, 1))}
    return prices[key]


MORE = """
activity echo(number: int) -> int idempotent
activity fraud.score(number: int) -> int idempotent
workflow count version 1 (turns: int) -> int {
  var total = 0
  for turn in range(turns) { compute got = echo(turn) retry 2
    total = total + got }
  return total
}
workflow fan version 1 (numbers: list<int>) {
  for number in numbers parallel { compute echo(number) retry 50 backoff 10ms..1h }
}
workflow vote version 1 () -> int {
  signal yes(weight: int)
  signal no()
  race {
    on yes as given { return given.weight }
    on no { return 0 }
    after 2d { return -1 }
  }
}
workflow scored version 1 () { compute fraud.score(1) }
"""

registry = Registry(
    workflows=[sample.order, buggy, market.checkout],
    activities=[
        sample.reserve,
        sample.release,
        sample.dispatch,
        charge,
        echo,
        take,
        talk,
        tell,
        market.book,
        market.release,
    ],
)


def order(
    client: Client, run_id: str, card: str = "4111-1111", euros: int = 9, name: str = "order"
) -> None:
    """Start an order; above 500 euros it waits for an approval."""
    items = [{"sku": "espresso machine", "qty": 1, "price": f"{euros}.00EUR"}]
    client.start(name, {"id": run_id, "card": card, "items": items}, id=run_id)


def fill(client: Client) -> None:
    """Start runs of every kind, and wait until they rest."""
    client.deploy(ORDER, path="order.rwf")
    client.deploy(MORE, path="more.rwf")
    order(client, FAILED[0], "down", 658)
    client.signal(FAILED[0], "approved", {"by": "mo", "ok": True}, by="mo")
    until(lambda: client.show(FAILED[0]).events > 9)
    for each in FAILED[1:]:
        order(client, each, "down")
    order(client, "o-7712")
    order(client, "o-7713", "declined")
    order(client, "o-7724", euros=778)
    order(client, "p-1", "4111-1111" * 40, 600, "order_py")
    client.start("buggy", "espresso", id="b-1")
    client.start("scored", id="s-214")
    client.start("fan", [1, -1, -2, 3], id="f-1")
    for each in ("v-1", "v-2"):
        client.start("vote", id=each)
    client.pause("v-2", reason="for the new cost centre")
    client.put_schedule("nightly", "count", [1], when="0 3 * * *", zone="Europe/Berlin")
    client.trigger_schedule("nightly")
    for each in FAILED:
        client.wait(each)
    until(lambda: len(client.attention().causes) == 8)
