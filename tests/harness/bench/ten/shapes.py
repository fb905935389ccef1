"""A text of 1 MB, and 5 KB of JSON in three shapes, since what is fast for one shape can be slow for another."""

from datetime import UTC, datetime, timedelta
from enum import Enum
from functools import cache
from random import Random
from string import ascii_lowercase
from typing import Annotated, Any, Literal, TypeVar

from pydantic import BaseModel, Field, create_model

START = datetime(2026, 1, 1, tzinfo=UTC)


class Counted(BaseModel):
    """A value with the field that each step changes."""

    total: int


Model = TypeVar("Model", bound=Counted)


def edit_json(value: dict, number: int) -> dict:
    """Return what a step makes of the previous step's result."""
    return {**value, "total": value["total"] + number}


def edit_model(value: Model, number: int) -> Model:
    """Like `edit_json`, for a model."""
    return value.model_copy(update={"total": value.total + number})


# ------------------------------------------------------------------ text
@cache
def _text() -> str:
    """Return 1 MB of random words. A repeated character would compress to nothing."""
    random = Random(0)
    words = ["".join(random.choices(ascii_lowercase, k=2 + number % 8)) for number in range(2_000)]
    return " ".join(random.choices(words, k=160_000))[:1_000_000]


def edit_text(value: dict | None, number: int) -> dict:
    """Like `edit_json`, for a record with the text, which each step shifts by one character."""
    total, text = (value["total"], value["text"]) if value else (0, _text())
    return {"total": total + number, "text": text[1:] + text[0]}


# ------------------------------------------------------------------ list
class Item(BaseModel):
    """A line of an order."""

    sku: str
    name: str
    quantity: int
    price: float
    tags: list[str]


class Order(Counted):
    """A list of 50 records of five fields."""

    items: list[Item]


def _item(number: int) -> Item:
    return Item(
        sku=f"sku-{number:05}",
        name=f"Article {number}, pack of six",
        quantity=number % 7,
        price=number + 0.25,
        tags=["new", "sale"],
    )


# ------------------------------------------------------------------ wide
class Status(Enum):
    """The state of a part of a claim."""

    OPEN = "open"
    APPROVED = "approved"


def _section(name: str, size: int, **nested: BaseModel) -> Any:
    """Return an instance of a new model that has ``size`` scalar fields, and the nested ones."""
    values: dict[str, object] = {}
    for number in range(size):
        kinds = {
            "name": f"The {name} {number}",
            "count": 100 * number,
            "reference": f"ref-{number:012}",
            "amount": number + 0.5,
            "checked": number % 2 == 0,
            "changed_at": START + timedelta(hours=number),
            "status": Status.APPROVED if number % 2 else Status.OPEN,
        }
        kind, value = [*kinds.items()][number % len(kinds)]
        values[f"{name}_{kind}_{number}"] = value
    values |= nested
    fields: dict[str, Any] = {key: (type(value), ...) for key, value in values.items()}
    return create_model(name.title(), **fields)(**values)


_HOLDER = _section("holder", 27, address=_section("address", 26))
_POLICY = _section("policy", 27, cover=_section("cover", 26))
_DAMAGE = _section("damage", 27, repair=_section("repair", 27))
Holder, Address = type(_HOLDER), type(_HOLDER.address)
Policy, Cover = type(_POLICY), type(_POLICY.cover)
Damage, Repair = type(_DAMAGE), type(_DAMAGE.repair)


class Claim(Counted):
    """160 fields in six nested objects, with times and enums, and no list."""

    holder: Holder
    policy: Policy
    damage: Damage


# ------------------------------------------------------------------ chat
class Text(BaseModel):
    """What the user or the assistant says."""

    kind: Literal["text"]
    content: str


class ToolCall(BaseModel):
    """The assistant's request for a tool."""

    kind: Literal["call"]
    id: str
    tool: str
    arguments: dict[str, Any]


class ToolResult(BaseModel):
    """The response of a tool."""

    kind: Literal["result"]
    id: str
    content: str
    error: str | None


class Message(BaseModel):
    """One message of a chat."""

    role: Literal["user", "assistant", "tool"]
    at: datetime
    parts: list[Annotated[Text | ToolCall | ToolResult, Field(discriminator="kind")]]


class Chat(Counted):
    """33 messages whose parts are a discriminated union."""

    messages: list[Message]


def _turn(number: int) -> list[Message]:
    at, call = START + timedelta(minutes=number), f"call-{number}"
    question = Text(kind="text", content=f"Where is order {number}? It was due last week.")
    remark = Text(kind="text", content="One moment, I will look it up.")
    request = ToolCall(kind="call", id=call, tool="track", arguments={"order": number, "all": True})
    result = ToolResult(kind="result", id=call, content="It left the depot today.", error=None)
    return [
        Message(role="user", at=at, parts=[question]),
        Message(role="assistant", at=at, parts=[remark, request]),
        Message(role="tool", at=at, parts=[result]),
    ]


ORDER = Order(total=0, items=[_item(number) for number in range(50)])
CLAIM = Claim(total=0, holder=_HOLDER, policy=_POLICY, damage=_DAMAGE)
CHAT = Chat(total=0, messages=[each for number in range(11) for each in _turn(number)])
JSON = {
    "list_json": ORDER.model_dump(mode="json"),
    "wide_json": CLAIM.model_dump(mode="json"),
    "chat_json": CHAT.model_dump(mode="json"),
}
