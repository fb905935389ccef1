"""Ids that a class generates for a model's response are the same in each attempt."""

from dataclasses import dataclass, field
from secrets import token_hex
from uuid import UUID, uuid4

import pydantic
import pytest
from pydantic import BaseModel, Field, model_validator
from pydantic_ai import Agent, PromptedOutput
from pydantic_ai.models.test import TestModel as Model

from raftoral.agents import Durable
from tests.agents.playing import Scripted, fail_first, is_first, play

pytestmark = pytest.mark.long


class Row(BaseModel, frozen=True):
    """Has an id that no response gives."""

    total: int
    id: UUID = Field(default_factory=uuid4)


@dataclass(frozen=True, slots=True)
class PlainRow:
    """Has an id, as a dataclass."""

    total: int
    id: UUID = field(default_factory=uuid4)


@pydantic.dataclasses.dataclass
class CheckedRow:
    """Has an id, as a dataclass of Pydantic."""

    total: int
    id: UUID = Field(default_factory=uuid4)


class Table(BaseModel):
    """Has its ids one level down."""

    rows: list[Row]


class Linked(BaseModel):
    """Derives a field from its id."""

    id: UUID = Field(default_factory=uuid4)
    link: str = ""

    @model_validator(mode="after")
    def _set_link(self):
        self.link = f"/{self.id}"
        return self


class Tagged(BaseModel):
    """Generates nothing."""

    tags: list[str] = Field(default_factory=list)


def durable(model=None, name="extract", **options):
    """Return a durable agent, whose model by default fills only the required fields."""
    return Agent(model or Model(), name=name, capabilities=[Durable(by="prompt")], **options)


def outputs_of_two_attempts(agent, *, is_streamed=False):
    """Return an agent's output in a failed attempt and in the next one."""
    outputs = []

    async def work():
        if is_streamed:
            async with agent.run_stream("go") as stream:
                outputs.append(await stream.get_output())
        else:
            outputs.append((await agent.run("go")).output)
        fail_first()

    play(work)
    return outputs


@pytest.mark.parametrize("is_streamed", [False, True])
@pytest.mark.parametrize("kind", [Row, PlainRow, CheckedRow, Table, list[Row], [Row, Table]])
def test_an_output_is_equal_in_each_attempt(kind, is_streamed):
    """At any depth, and in frozen objects too."""
    first, second = outputs_of_two_attempts(durable(output_type=kind), is_streamed=is_streamed)
    assert first == second


def test_equal_rows_in_text_keep_their_own_ids_and_stay_unset():
    """The output comes as text, not as a tool call."""
    model = Scripted('{"rows": [{"total": 1}, {"total": 1}]}')
    first, second = outputs_of_two_attempts(durable(model, output_type=PromptedOutput(Table)))
    assert first == second
    assert len({each.id for each in second.rows}) == 2
    assert second.rows[0].model_dump(exclude_unset=True) == {"total": 1}


def test_the_value_of_any_factory_is_kept():
    """Not only ids."""

    class Authorized(Row, frozen=True):
        token: str = Field(default_factory=token_hex)

    first, second = outputs_of_two_attempts(durable(output_type=Authorized))
    assert first.token == second.token


def test_a_derived_field_stays_consistent():
    """The first id would not match the new link."""
    _, second = outputs_of_two_attempts(durable(output_type=Linked))
    assert second.link == f"/{second.id}"


def test_the_agent_that_gets_the_output_resumes():
    """Another id would start another turn."""
    booked = []

    async def book() -> None:
        booked.append(is_first())

    async def work():
        row = (await durable(output_type=Row).run("go")).output
        await durable(name="clerk", tools=[book]).run(f"book {row.id}")
        fail_first()

    play(work)
    assert booked == [True]


@pytest.mark.parametrize("role", ["tools", "output_type"])
def test_an_unfinished_function_gets_the_same_arguments(role):
    """A service may compare them with those that its idempotency key first had."""
    rows = []

    async def book(row: Row) -> str:
        rows.append(row)
        fail_first()
        return "booked"

    async def work():
        await durable(**{role: [book]}).run("go")

    play(work)
    first, second = rows
    assert first == second


def test_stored_defaults_are_no_finished_tool():
    """So a release may still change the instructions."""

    async def book(row: Row) -> int:
        fail_first()
        return row.total

    async def work():
        return (await durable(tools=[book]).run("go", instructions=f"{is_first()}")).output

    assert play(work) == '{"book":0}'
