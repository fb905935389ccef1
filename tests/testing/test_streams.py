"""Streams in tests: `Tested.stream` and `World.stream` have what a node's readers would get."""

import threading
from contextvars import copy_context

from raftoral import (
    CallWorkflow,
    Compute,
    ContinueAsNew,
    Registry,
    current_attempt,
    durable,
    emit,
    remember,
)
from raftoral.testing import World, run
from tests.runtime.streams.talking import Usage, say, speech, texts, values


@durable
def turns(left: int):
    """Say two words in each generation, and have a child at the end."""
    yield from Compute("say", say, ["a", "b"]).retry(2)
    yield from Compute("usage", emit, Usage(left)).timeout("1m")
    if left:
        yield from ContinueAsNew(left - 1)
    yield from CallWorkflow("child", speech, ["of the child"])


def test_the_stream_has_the_items_of_all_generations_and_none_of_a_child():
    """Real activities emit."""
    tested = run(turns, 1, real=True, children=[speech])
    assert [(item.source, item.value, item.first) for item in tested.stream] == [
        *(("0/say", "a", True), ("0/say", "b", False), ("0/usage", {"tokens": 1}, True)),
        *(("1/say", "a", True), ("1/say", "b", False), ("1/usage", {"tokens": 0}, True)),
    ]


def test_a_mock_can_emit_and_emit_needs_no_mock():
    """The items of a failed attempt stay."""

    def mock(words):
        emit(f"attempt {current_attempt().attempt}")
        if current_attempt().attempt == 1 and len(words) == 2:
            raise ConnectionRefusedError
        return 0

    tested = run(turns, 0, mocks={say: mock}, children=[speech])
    assert values(tested.stream) == ["attempt 1", "attempt 2", {"tokens": 0}]
    assert [item.first for item in tested.stream] == [True] * 3


def test_a_world_has_a_stream_for_each_run():
    """Values can be read as a type."""
    world = World(Registry(workflows=[turns, speech]), real=True)
    world.start(turns, 0)
    world.run()
    assert values(world.stream(returns=str | Usage)) == ["a", "b", Usage(0)]
    assert values(world.stream("run/0/child")) == ["of the child"]


def test_a_crash_starts_only_the_unfinished_part_again():
    """A thread that outlives the lost attempt emits nothing."""
    threads = []

    def words(name: str) -> str:
        emit(word := f"{name}{current_attempt().attempt} ")
        if word == "b1 ":
            threads.append(threading.Thread(target=copy_context().run, args=(emit, "late")))
            world.die()
        for thread in threads:
            thread.start()
            thread.join()
        return word

    def talk() -> str:
        return remember("a", words, "a") + remember("b", words, "b")

    @durable
    def talking():
        return (yield from Compute("talk", talk))

    world = World(Registry(workflows=[talking], lint=False), real=True)
    world.start(talking)
    world.run()
    assert values(world.stream()) == ["a1 ", "b1 ", "b2 "]
    assert "".join(texts(world.stream()).values()) == world.result()


def test_a_stream_in_a_test_has_the_limits_of_a_node():
    """Its oldest items are missed."""

    def flood() -> None:
        for _ in range(150):
            emit("x" * 60_000)

    @durable
    def flooding():
        yield from Compute("flood", flood)

    stream = run(flooding, real=True).stream
    assert 0 < stream[0].missed == 150 - len(stream)
