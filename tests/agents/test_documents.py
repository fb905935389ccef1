"""Documents in ``deps`` identify a turn, and turns that cannot be told apart are reported."""

import asyncio
import io
import sqlite3
import tempfile
import zipfile
from contextlib import ExitStack, closing
from itertools import count

import pytest
from pydantic_ai import Agent, RunContext

from raftoral.agents import Durable, inputs
from raftoral.replay.context import current
from raftoral.replay.rules import CURRENT, RELEASE_0_7
from tests.agents.playing import Scripted, attempt_with


@pytest.fixture(autouse=True)
def _no_earlier_warnings(monkeypatch):
    monkeypatch.setattr(inputs, "_warned", set())


def attempt(parts, documents, rules=CURRENT, tool=lambda _: None):
    """Run an agent on each document. Return the position at which each tool result was first produced."""
    agent = Agent(Scripted(["read"], "done"), name="reader", capabilities=[Durable()])

    @agent.tool
    async def read(ctx: RunContext[object]) -> int:
        tool(ctx.deps)
        return len(parts)

    async def work():
        results = [await agent.run("go", deps=each) for each in documents]
        return [each.all_messages()[2].parts[0].content for each in results]

    with attempt_with(parts, rules):
        return asyncio.run(work())


def filled(stream, text):
    """Write ``text`` to a stream, and return the stream."""
    stream.write(text)
    return stream


def archive(text):
    """Return a library's object that holds ``text`` in a stream."""
    with zipfile.ZipFile(buffer := io.BytesIO(), "w") as writer:
        writer.writestr(zipfile.ZipInfo("page"), text)
    return zipfile.ZipFile(buffer)


class Upload(io.BytesIO):
    """A stream of the application's own."""


@pytest.mark.long
@pytest.mark.parametrize(
    "holding",
    [
        lambda text: io.BytesIO(text.encode()),
        lambda text: Upload(text.encode()),
        io.StringIO,
        archive,
        lambda text: filled(tempfile.SpooledTemporaryFile(mode="w+"), text),  # noqa: SIM115
        lambda text: filled(tempfile.TemporaryFile("w+"), text),  # noqa: SIM115
    ],
)
def test_each_document_keeps_its_results_in_another_order(holding, caplog):
    """The second attempt has new objects with the same contents."""
    with ExitStack() as stack:
        documents = [stack.enter_context(holding(text)) for text in "abba"]
        first = attempt(parts := {}, documents[:2])
        assert attempt(parts, documents[2:]) == first[::-1]
    assert not caplog.records


def test_an_open_file_counts_and_keeps_its_position(tmp_path):
    """Both files have the same name."""
    digests = set()
    for text in (b"one", b"two"):
        (path := tmp_path / "file").write_bytes(text)
        with path.open("rb") as file, attempt_with({}):
            file.read(1)
            digests.add(inputs.Inputs().identify(current(), "reader", (file,)))
            assert file.read() == text[1:]
    assert len(digests) == 2


@pytest.mark.long
@pytest.mark.parametrize("change", [lambda log: log.write("read"), io.StringIO.close])
def test_a_stream_that_a_tool_changes_repeats_nothing(change):
    """The second turn is found, although the stored tool leaves the stream as it was."""
    first = attempt(parts := {}, [io.StringIO()] * 2, tool=change)
    assert attempt(parts, [io.StringIO()] * 2, tool=change) == first


def test_a_run_of_release_0_7_keeps_its_names():
    """The digest is the one that release computed."""
    with attempt_with({}, RELEASE_0_7):
        arguments = ("go", io.BytesIO(b"a"), Upload(b"b"), count(), asyncio.run)
        assert inputs.Inputs().identify(current(), "reader", arguments) == "G94VDv96waQ5dkP5SYwakA"


@pytest.mark.long
def test_twins_with_uncounted_state_are_reported_and_still_resume(caplog):
    """Two connections may well be equivalent. One that both turns share is no difference."""
    with closing(sqlite3.connect(":memory:")) as one, closing(sqlite3.connect(":memory:")) as two:
        attempt({}, [one, one])
        assert not caplog.records
        first = attempt(parts := {}, [one, two])
        assert attempt(parts, [one, two]) == first
    attempt({}, [io.BytesIO(b"a"), io.BytesIO(b"b")], RELEASE_0_7)
    assert [each.args[1] for each in caplog.records] == ["Connection", "BytesIO"]
