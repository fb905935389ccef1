"""Turns that a later attempt could mistake for each other are reported, and the advice tells them apart."""

import asyncio
import io
import sqlite3
import zipfile
from contextlib import closing
from itertools import count

import pytest
from pydantic_ai import Agent

from raftoral.agents import Durable, twins
from raftoral.agents.digests import digest_and_opaque
from tests.agents.playing import Scripted, attempt_with

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _no_earlier_warnings(monkeypatch):
    monkeypatch.setattr(twins, "_warned", set())


def attempt(parts, documents):
    """Run an agent on each document. Return the position at which each tool result was first produced."""
    agent = Agent(Scripted(["read"], "done"), name="reader", capabilities=[Durable()])

    @agent.tool_plain
    async def read() -> int:
        return len(parts)

    async def work():
        results = [await agent.run("go", deps=each) for each in documents]
        return [each.all_messages()[2].parts[0].content for each in results]

    with attempt_with(parts):
        return asyncio.run(work())


def archive(content):
    """Return a library's object that holds ``content`` in a stream."""
    with zipfile.ZipFile(buffer := io.BytesIO(), "w") as writer:
        writer.writestr(zipfile.ZipInfo("page"), content)
    return zipfile.ZipFile(buffer)


class Upload(io.BytesIO):
    """A stream of the application's own."""


@pytest.mark.parametrize("holding", [io.BytesIO, Upload, archive])
def test_documents_in_streams_need_an_id(holding, caplog):
    """With one, each keeps its results in another order. Without one, the first attempt warns already."""
    first = attempt(parts := {}, [(each, holding(each)) for each in (b"a", b"b")])
    assert attempt(parts, [(each, holding(each)) for each in (b"b", b"a")]) == first[::-1]
    assert not caplog.records
    attempt({}, [holding(b"a"), holding(b"b")])
    assert [each.args for each in caplog.records] == [("reader", type(holding(b"")).__name__)]


def test_a_stream_that_differs_in_each_attempt_repeats_nothing(caplog):
    """A generated file may have the time in it."""
    first = attempt(parts := {}, [io.BytesIO(b"printed at 10:00")])
    assert attempt(parts, [io.BytesIO(b"printed at 10:01")]) == first
    assert not caplog.records


def test_twins_with_equivalent_objects_still_resume(caplog):
    """One connection that both turns share is no difference."""
    with closing(sqlite3.connect(":memory:")) as one, closing(sqlite3.connect(":memory:")) as two:
        attempt({}, [one, one])
        assert not caplog.records
        first = attempt(parts := {}, [one, two])
        assert attempt(parts, [one, two]) == first


def test_the_digest_of_opaque_objects_is_that_of_release_0_7():
    """Stored parts have it in their names."""
    arguments = ("go", io.BytesIO(b"a"), Upload(b"b"), count(), asyncio.run)
    assert digest_and_opaque(*arguments) == ("G94VDv96waQ5dkP5SYwakA", [*arguments[1:]])
