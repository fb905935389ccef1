"""Turns that a later attempt could mistake for each other are reported, and the advice tells them apart."""

import asyncio
import io
import os
import sqlite3
import zipfile
from contextlib import ExitStack, closing, suppress
from itertools import count
from tempfile import SpooledTemporaryFile

import pytest
from pydantic_ai import Agent

from raftoral import UsageError
from raftoral.agents import Durable
from raftoral.agents.digested import twins
from raftoral.agents.digests import digest_and_opaque
from tests.agents.playing import Scripted, attempt_with, fail_first, is_first, world_of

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
    (warning,) = caplog.messages
    assert "had another content" in warning


@pytest.fixture(params=["bytes", "text", "own", "archive", "file", "text file", "spooled"])
def documents(request, tmp_path):
    """Return a function that gives a new stream for each letter of a text."""

    def opened(content, mode):
        (path := tmp_path / content.decode()).write_bytes(content)
        return path.open(mode)

    def spooled(content):
        file = SpooledTemporaryFile()  # noqa: SIM115
        file.write(content)
        return file

    holding = {
        "bytes": io.BytesIO,
        "text": lambda content: io.StringIO(content.decode()),
        "own": Upload,
        "archive": archive,
        "file": lambda content: opened(content, "rb"),
        "text file": lambda content: opened(content, "r"),
        "spooled": spooled,
    }[request.param]
    with ExitStack() as stack:
        yield lambda letters: [stack.enter_context(holding(each.encode())) for each in letters]


@pytest.mark.parametrize(("first", "then"), [("ab", "ba"), ("a", "ba"), ("abc", "bca")])
def test_documents_in_another_order_do_not_swap_their_results(documents, first, then):
    """The attempt ends instead, and the first order still finds all results."""
    results = attempt(parts := {}, documents(first))
    with pytest.raises(UsageError, match="now start in another order"):
        attempt(parts, documents(then))
    assert attempt(parts, documents(first)) == results


@pytest.mark.parametrize(("first", "then"), [("aba", "aba"), ("ab", "bc"), ("aa", "ba")])
def test_a_repeated_or_edited_document_still_resumes(documents, first, then):
    """After a tool's edit, the first turn finds the content that the second one had."""
    results = attempt(parts := {}, documents(first))
    assert attempt(parts, documents(then)) == results


def test_reading_the_content_leaves_a_stream_as_it_is(tmp_path):
    """A file keeps its position, and a pipe its data."""
    (path := tmp_path / "file").write_bytes(b"ab")
    reading, writing = os.pipe()
    os.write(writing, b"c")
    os.close(writing)
    (closed := io.BytesIO()).close()
    with path.open("rb", buffering=0) as file, os.fdopen(reading, "rb") as pipe:
        file.read(1)
        attempt({}, [(file, pipe, closed)])
        assert (file.read(), pipe.read()) == (b"b", b"c")


def test_a_swap_parks_the_run_even_if_the_activity_catches_the_error():
    """No result of that attempt is recorded."""
    agent = Agent(Scripted("done"), name="reader", capabilities=[Durable()])

    async def work():
        for each in (b"a", b"b") if is_first() else (b"b", b"a"):
            with suppress(UsageError):
                await agent.run("go", deps=io.BytesIO(each))
        fail_first()

    world = world_of(work)
    with pytest.raises(UsageError, match=r"cannot continue: .*Add an id to deps"):
        world.run()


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
