"""Streams where they meet the other features of runs, on whole nodes in virtual time."""

import asyncio
from contextlib import aclosing, suppress
from datetime import timedelta
from functools import wraps
from hashlib import sha256

import pytest

from raftoral import (
    CallWorkflow,
    Cancelled,
    Compute,
    ContinueAsNew,
    InvalidInput,
    LimitExceeded,
    Race,
    ReceiveSignal,
    Registry,
    ResultExpired,
    Sleep,
    Unavailable,
    UnknownRun,
    UsageError,
    WorkflowFailed,
    current_attempt,
    durable,
    emit,
    remember,
)
from raftoral.errors import CodecFailed
from raftoral.interface.operations.streams import split_item_id
from raftoral.machines import keyspace
from raftoral.machines.records import runs
from raftoral.machines.runs import streams
from raftoral.replay.activity.streams import STREAM_BYTES_MAX
from raftoral.runtime.cluster.node_reports import Condition
from raftoral.runtime.execution.activities.streams import FLUSH_S
from raftoral.runtime.execution.remote.taken import ITEMS_DELAY_S
from raftoral.runtime.group_port import GroupPort
from raftoral.storage.disk_space import GIB, DiskSpace
from tests.harness.runs.cluster_stage import ClusterStage
from tests.harness.runs.virtual_stage import VirtualStage
from tests.runtime.streams.talking import Usage, read, say, speech, texts, values
from tests.runtime.takers import taker_of
from tests.runtime.virtual_node import compiled
from tests.waiting import until_async


def staged(make_stage=VirtualStage):
    """Run an async test on a stage, which it gets as ``stage``. It fails after 600 virtual seconds."""

    def decorate(test):
        @wraps(test)
        def run(stage, **fixtures):
            async def main():
                async with asyncio.timeout(600):
                    await test(stage, **fixtures)

            stage = make_stage()
            assert stage.run(main()) == []

        return pytest.mark.parametrize("stage", [None], ids=[""])(run)

    return decorate


async def start(stage, flow, *args, others=(), **settings):
    """Start the stage, and the run ``r`` of a workflow or a generator function. Return the node."""
    flow = flow if flow is speech else durable("flow")(flow)
    await stage.start(Registry(workflows=[flow, *others], lint=False), **settings)
    await stage.node.start_run(flow.name, [*args], id="r")
    return stage.node


async def first_items(node, count, run="r"):
    """Wait for so many items, and return them."""
    async with aclosing(node.stream(run)) as items:
        return [await anext(items) for _ in range(count)]


def state_of(engine, run="r"):
    """Return the state of a run's group."""
    return engine.services.routing.state(engine.services.routing.group_of(run))


def shapes(items):
    """Return the value, source, attempt and ``first`` of each item."""
    return [(item.value, item.source, item.attempt, item.first) for item in items]


# ------------------------------------------------------------------ one attempt
@pytest.mark.long
@staged()
async def test_items_arrive_while_the_activity_runs_and_add_no_event(stage):
    """Each is at most one interval late, and a reader can continue after any of them."""
    emitted_at = []

    async def talk(is_silent: bool) -> None:
        for number in range(20):
            if not is_silent:
                emitted_at.append(stage.now())
                emit(number)
            await asyncio.sleep(0.02)

    def flow(is_silent):
        yield from Compute("talk", talk, is_silent)

    node = await start(stage, flow, False)
    arrivals = [(item, stage.now()) async for item in node.stream("r")]
    items = [item for item, _ in arrivals]
    assert shapes(items) == [(number, "0/talk", 1, number == 0) for number in range(20)]
    delay_s = FLUSH_S + (ITEMS_DELAY_S if taker_of(node._engine._attempts) else 0)
    assert max(at - emitted_at[item.value] for item, at in arrivals) <= 1000 * delay_s + 5
    assert sorted({item.id for item in items}) == [item.id for item in items]
    for position in (0, 7, 19):
        assert await read(node, after=items[position].id) == items[position + 1 :]
    await node.start_run("flow", [True], id="silent")
    assert await read(node, "silent") == []
    assert (await node.show("silent")).events == (await node.show("r")).events
    assert [*state_of(node._engine, "silent").scan(keyspace.stream_key("silent"))] == []


@pytest.mark.long
@staged()
async def test_items_keep_their_types_and_are_copied_when_emitted(stage):
    """A value that cannot be stored raises in the activity, and takes no number."""
    said = [None, "", 1.5, b"\0", (1, 2), {"a": [{3}]}, "x" * 65_000]

    async def talk() -> None:
        await say.function(said)
        emit(changing := [1])
        changing.append(2)
        with pytest.raises(LimitExceeded, match="65,536"):
            emit("x" * 65_536)
        with pytest.raises(InvalidInput, match="item"):
            emit(object())
        emit("last")

    def flow():
        yield from Compute("talk", talk)

    items = await read(await start(stage, flow))
    assert values(items) == [*said, [1], "last"]
    assert not any(item.missed for item in items)


@pytest.mark.long
@staged()
async def test_an_object_arrives_as_plain_data_or_as_the_type_that_the_reader_names(stage):
    """This is as for the result of a query."""

    def report(usage: Usage) -> None:
        emit(usage)

    def flow():
        yield from Compute("text", emit, "text")
        yield from Compute("usage", report, Usage(3))

    node = await start(stage, flow)
    assert values(await read(node)) == ["text", {"tokens": 3}]
    assert [each.value async for each in node.stream("r", returns=str | Usage)] == [
        "text",
        Usage(3),
    ]
    with pytest.raises(InvalidInput):
        await anext(node.stream("r", returns=int))


@staged()
async def test_mistakes_of_callers_have_typed_errors(stage):
    """Also `emit` in a workflow's own code, which every replay would repeat."""

    def flow():
        emit("in a workflow")
        yield from Sleep("1s")

    node = await start(stage, flow)
    view = await node.wait("r", or_parked=True)
    assert 'Compute("name", emit, item)' in view.reason + (view.error.message if view.error else "")
    with pytest.raises(UsageError, match="only an activity"):
        emit("outside")
    with pytest.raises(UnknownRun):
        await read(node, "absent")
    for after in ("7", 7, "0.7", f"{'a' * 12}-{'9' * 30}"):
        with pytest.raises(InvalidInput, match="after"):
            node.stream("r", after=after)


@staged()
async def test_a_result_or_a_part_is_settled_only_after_its_items(stage, monkeypatch):
    """Here each batch is lost twice, and the response to the third is lost."""
    submit, tries, ends = GroupPort.submit, [], []

    def unreliable(port, command, on_result, quiet=False):
        if b"emit" not in command[:8]:
            ends.append(streams.head_of(port.reader, "r").end)
            return submit(port, command, on_result, quiet)
        tries.append(command)
        if tries.count(command) <= 2:
            return on_result(Unavailable("lost"))
        return submit(port, command, lambda _: on_result(Unavailable("lost")), quiet)

    async def talk() -> None:
        await remember("part", say.function, ["a", "b"])
        emit("c")

    def flow():
        yield from Compute("talk", talk)

    monkeypatch.setattr(GroupPort, "submit", unreliable)
    items = await read(await start(stage, flow))
    assert shapes(items) == [
        ("a", "0/talk/part", 1, True),
        ("b", "0/talk/part", 1, False),
        ("c", "0/talk", 1, True),
    ]
    assert ends == [2, 3, 3]


# ------------------------------------------------------------------ attempts and owners
async def answer() -> str:
    """Emit one part and then another, in which the first attempt fails. Each attempt has its own words."""

    async def words(count: int, fails: bool) -> str:
        said = [f"{current_attempt().attempt}.{number} " for number in range(count)]
        await say.function(said, 0.1)
        if fails:
            raise ConnectionResetError
        return "".join(said)

    return await remember("a", words, 2, False) + await remember(
        "b", words, 3, current_attempt().attempt == 1
    )


@pytest.mark.long
@staged()
async def test_a_retried_attempt_starts_only_its_unfinished_part_again(stage):
    """The old items stay."""

    def flow():
        return (yield from Compute("answer", answer).retry(2, only=ConnectionResetError))

    node = await start(stage, flow)
    items = await read(node)
    assert "".join(values(items)) == "1.0 1.1 1.0 1.1 1.2 2.0 2.1 2.2 "
    assert [(item.source, item.attempt) for item in items if item.first] == [
        ("0/answer/a", 1),
        ("0/answer/b", 1),
        ("0/answer/b", 2),
    ]
    assert "".join(texts(items).values()) == (await node.show("r")).result


@pytest.mark.long
@pytest.mark.parametrize("fault", ["killed", "frozen"])
@staged(lambda: ClusterStage(1))
async def test_the_text_is_exact_after_the_owner_is_lost(stage, fault):
    """A frozen owner wakes up with a full buffer and a running attempt, and adds nothing."""

    async def talk() -> str:
        said = [f"{current_attempt().attempt}.{number} " for number in range(40)]
        await say.function(said, 0.03)
        return "".join(said)

    def flow():
        text = yield from Compute("talk", talk)
        yield from Sleep("60s")
        return text

    node = await start(stage, flow, takeover_after=1)
    await first_items(node, 5)
    await asyncio.sleep(0.04)
    owner = stage.members[(await node.show("r")).owner - 1]
    if fault == "killed":
        owner.kill()
    else:
        owner.loop.stand_still()
        await asyncio.sleep(20)
        owner.loop.go_on()
    items = await read(node)
    attempts = [item.attempt for item in items]
    assert attempts == sorted(attempts)
    assert 5 <= attempts.count(1) < attempts.count(2) == 40
    assert texts(items) == {"0/talk": (await node.show("r")).result}
    assert not any(item.missed for item in items)


@pytest.mark.long
@pytest.mark.parametrize("is_plain", [False, True], ids=["async", "thread"])
@staged()
async def test_an_attempt_that_has_timed_out_emits_nothing(stage, is_plain):
    """Its code keeps running beside the next attempt."""

    def plain() -> None:
        for word in ("early", "late"):
            emit(word)
            stage.block(1.5 if current_attempt().attempt == 1 else 0.4)

    async def stubborn() -> None:
        for word in ("early", "late"):
            emit(word)
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(1.5 if current_attempt().attempt == 1 else 0.4)

    def flow():
        yield from (
            Compute("talk", plain if is_plain else stubborn)
            .timeout("1s")
            .retry(2, first="200ms", only="Timeout")
        )

    items = await read(await start(stage, flow))
    assert [(item.attempt, item.value) for item in items] == [
        (1, "early"),
        (2, "early"),
        (2, "late"),
    ]


@staged()
async def test_a_branch_that_loses_keeps_what_it_emitted(stage):
    """The run ends before the next interval."""

    def flow():
        yield from Race("race", Compute("talk", say, ["a", "b"], 10.0).best_effort(), Sleep("1ms"))

    assert values(await read(await start(stage, flow))) == ["a"]


# ------------------------------------------------------------------ generations, forks and children
@pytest.mark.parametrize("new_keys", [False, True])
@staged()
async def test_a_retried_run_continues_its_stream(stage, new_keys):
    """The repeated step keeps its source, so a reader drops the text of the failed one."""
    calls = []

    async def talk() -> None:
        calls.append(None)
        emit(f"call {len(calls)}")
        if len(calls) == 1:
            raise WorkflowFailed("Down")

    def flow():
        yield from Compute("hello", emit, "hello")
        yield from Compute("talk", talk).raises("Down")

    node = await start(stage, flow)
    before = await read(node)
    await node.retry("r", new_keys=new_keys)
    after = await read(node, after=before[-1].id)
    assert shapes(after) == [("call 2", "0/talk", 1, True)]
    assert await read(node) == before + after
    assert texts(before + after) == {"0/hello": "hello", "0/talk": "call 2"}


@staged()
async def test_a_run_that_continues_as_new_has_new_sources_in_one_stream(stage):
    """A reader stays connected."""

    def flow(turn):
        yield from Compute("talk", emit, f"turn {turn}")
        if turn < 2:
            yield from ContinueAsNew(turn + 1)

    items = await read(await start(stage, flow, 0))
    assert texts(items) == {f"{turn}/talk": f"turn {turn}" for turn in range(3)}
    assert [split_item_id(item.id)[1] for item in items] == [1, 2, 3]


@staged()
async def test_a_run_that_a_signal_starts_again_continues_its_stream(stage):
    """A reader stops at each completion, and continues after its last id."""

    def flow():
        yield from Compute("echo", emit, (yield from ReceiveSignal("word")))

    node, items = await start(stage, flow), []
    for word in "abc":
        await node.signal("r", "word", word, start="flow", input=[])
        items += await read(node, after=items[-1].id if items else None)
    assert shapes(items) == [(word, f"{n}/echo", 1, True) for n, word in enumerate("abc")]


@pytest.mark.long
@staged()
async def test_a_fork_starts_empty_and_a_child_has_its_own_stream(stage):
    """The id of another stream's item reads from the start."""

    def flow():
        yield from Compute("first", int)  # The two streams then begin at different log indexes.
        yield from Compute("before", emit, "before")
        yield from CallWorkflow("child", speech, ["of the child"])
        yield from Compute("after", emit, "after")

    node = await start(stage, flow, others=[speech])
    items = await read(node)
    assert values(items) == ["before", "after"]
    assert values(await read(node, "r/0/child", items[-1].id)) == ["of the child"]
    await node.fork("r", 3, new_id="copy")
    assert shapes(await read(node, "copy")) == [("after", "1/after", 1, True)]


# ------------------------------------------------------------------ operators
async def endless() -> None:
    """Emit until cancelled, and once more then."""
    try:
        await say.function(["word"] * 1000, 0.02)
    finally:
        emit("stopping")


def cleaning():
    """Emit while cleaning up."""
    try:
        yield from Compute("talk", endless)
    except Cancelled:
        yield from Compute("clean", emit, "cleaned")
        raise


@staged()
async def test_a_stream_stays_open_while_a_cancelled_run_cleans_up(stage):
    """The attempt that is being stopped may emit too."""
    node = await start(stage, cleaning)
    await first_items(node, 3)
    await node.cancel("r")
    assert values(await read(node))[-3:] == ["word", "stopping", "cleaned"]


@staged()
async def test_terminating_drops_the_buffer(stage):
    """Readers end, and the owner keeps nothing."""
    node = await start(stage, cleaning)
    arrived = []

    async def follow():
        async for item in node.stream("r"):
            arrived.append(item)
        return arrived

    reader = asyncio.ensure_future(follow())
    await until_async(lambda: len(arrived) >= 3)
    writers = [each._driver._streams for each in node._engine.executors.values()]
    await until_async(lambda: any(one.buffer for each in writers for one in each.outgoing.values()))
    seen = [*arrived]
    await node.terminate("r")
    assert await reader == seen
    await asyncio.sleep(1)
    assert await read(node) == seen
    assert not any(each.outgoing or each._is_ticking for each in writers)


@pytest.mark.long
@staged()
async def test_an_attempt_keeps_emitting_while_its_run_is_paused(stage):
    """The stream ends only with the run."""

    def flow():
        yield from Compute("talk", say, [*"abcd"], 1.0)
        yield from Compute("end", emit, "!")

    node = await start(stage, flow)
    reader = asyncio.ensure_future(read(node))
    await first_items(node, 1)
    await node.pause("r")
    assert values(await first_items(node, 4)) == [*"abcd"]
    await asyncio.sleep(10)
    assert not reader.done()
    await node.resume("r")
    assert values(await reader) == [*"abcd!"]


@pytest.mark.long
@pytest.mark.parametrize("id_retention", [5, 500])
@staged()
async def test_a_stream_expires_with_its_run(stage, id_retention):
    """A reader that was in the middle gets `ResultExpired`, even once the id is free again."""
    periods = {"retention": timedelta(seconds=5), "id_retention": timedelta(seconds=id_retention)}
    node = await start(stage, speech, ["word"] * 2_500, **periods)
    await node.wait("r")
    slow = node.stream("r")
    await anext(slow)
    await asyncio.sleep(60)
    with pytest.raises(ResultExpired):
        _ = [item async for item in slow]
    with pytest.raises(ResultExpired if id_retention > 60 else UnknownRun):
        await read(node)
    assert [*state_of(node._engine).scan(keyspace.run_prefix("r"))] == []


@pytest.mark.long
@staged()
async def test_deleting_a_run_deletes_the_streams_of_its_family(stage):
    """A reader that was in the middle gets `ResultExpired`."""

    def flow():
        yield from Compute("talk", say, ["word"] * 2_500)
        yield from CallWorkflow("child", speech, ["of the child"])

    node = await start(stage, flow, others=[speech])
    await node.wait("r")
    slow = node.stream("r")
    await anext(slow)
    assert await node.delete("r") == 2
    with pytest.raises(ResultExpired):
        _ = [item async for item in slow]
    with pytest.raises(ResultExpired):
        await read(node)
    await asyncio.sleep(30)
    for run in ("r", "r/0/child"):
        assert [*state_of(node._engine, run).scan(keyspace.run_prefix(run))] == []


@pytest.mark.long
@staged()
async def test_reading_starts_over_when_an_id_is_used_again(stage):
    """The new run has as many items as the reader has of the old one."""
    periods = dict.fromkeys(("retention", "id_retention"), timedelta(seconds=5))
    node = await start(stage, speech, ["old"], **periods)
    (old,) = await read(node)
    await asyncio.sleep(60)
    await node.start_run("speech", [["new"]], id="r")
    assert values(await read(node, after=old.id)) == ["new"]


# ------------------------------------------------------------------ limits
@pytest.mark.long
@staged()
async def test_100_mb_pass_a_stalled_reader(stage):
    """The run completes, at most 8 MiB are stored, and `missed` counts the dropped items."""
    count, filler = 1_700, "x" * 60_000

    async def flood() -> None:
        for number in range(count):
            emit([number, filler])
            if number % 200 == 0:  # Each burst is more than the buffer holds.
                await asyncio.sleep(0.5)

    def flow():
        yield from Compute("flood", flood)

    node = await start(stage, flow)
    stalled = node.stream("r")
    first = await anext(stalled)
    assert (await node.wait("r")).status == "completed"
    state = state_of(node._engine)
    size = sum(len(key + value) for key, value in state.scan(keyspace.stream_key("r")))
    assert 0.98 * STREAM_BYTES_MAX < size <= STREAM_BYTES_MAX
    assert runs.find(state, "r").size < 1_000
    items = [first, *[item async for item in stalled]]
    numbers = [item.value[0] for item in items]
    assert numbers[-1] == count - 1
    assert [item.missed for item in items] == [
        number - last - 1 for last, number in zip([-1, *numbers], numbers, strict=False)
    ]


@staged()
async def test_long_names_of_parts_fit_into_batches(stage):
    """Each item here has another source than the one before, of three bytes a character."""

    async def chatter() -> None:
        await say.function(["x"] * 40)

    async def talk() -> None:
        await asyncio.gather(*(remember(name * 2_000, chatter) for name in "語言"))

    def flow():
        yield from Compute("talk", talk)

    assert values(await read(await start(stage, flow))) == ["x"] * 80


@staged()
async def test_a_batch_that_the_group_refuses_does_not_stop_the_run(stage, monkeypatch, caplog):
    """Its items are counted as missed."""
    monkeypatch.setattr(streams, "STORED_BATCH_BYTES_MAX", 100)

    def flow():
        yield from Compute("talk", say, ["x" * 200, "y"], 1.0)

    items = await read(await start(stage, flow))
    assert [(item.value, item.missed) for item in items] == [("y", 1)]
    assert "run r dropped items that its group refused" in caplog.text


@staged()
async def test_items_are_dropped_and_counted_while_the_disk_is_full(stage):
    """The run continues, and the count survives its next generation."""
    free = [50 * GIB]

    async def talk(word: str, space: int) -> None:
        free[0] = space
        await asyncio.sleep(5)
        await say.function([word] * 3, 0.1)

    def flow(steps):
        yield from Compute("talk", talk, *steps[0])
        if steps[1:]:
            yield from ContinueAsNew(steps[1:])

    node = await start(stage, flow, [["a", 50 * GIB], ["b", GIB // 2], ["c", 50 * GIB]])
    node._engine.services.node_reports._measure = lambda: Condition(DiskSpace(free[0], 100 * GIB))
    items = await read(node)
    assert values(items) == [*"aaaccc"]
    assert [item.missed for item in items] == [0, 0, 0, 3, 0, 0]


# ------------------------------------------------------------------ encryption
class Codec:
    """Reverses the bytes. It fails for those that contain ``poison``, ``failures`` times."""

    def __init__(self, failures=0):
        self.failures = failures
        self.batches = 0

    async def encode(self, data):
        """Encrypt."""
        self.batches += b"secret" in data
        if b"poison" in data and self.failures:
            self.failures -= 1
            raise OSError("secret")
        await asyncio.sleep(0.01)
        return data[::-1]

    async def decode(self, data):
        """Decrypt."""
        return data[::-1]

    def digest(self, data):
        """Return a digest."""
        return sha256(data).digest()


async def confide(words: list[str]) -> None:
    """Emit each word in lower case, a hundred times at once."""
    for word in words:
        for _ in range(100):
            emit(word.lower())
        await asyncio.sleep(5)


def confiding(words):
    """Only the items contain the plain words."""
    yield from Compute("talk", confide, words)


@pytest.mark.long
@staged()
async def test_a_batch_is_sealed_once(stage):
    """The disk has no plain text, equal batches have other digests, and a node without the keys reads nothing."""
    codec = Codec()
    node = await start(stage, confiding, ["SECRET"] * 3, encryption=codec)
    assert values(await read(node)) == ["secret"] * 300
    assert codec.batches == 3
    assert b"secret" not in stage.stored()
    batches = [batch for _, batch in state_of(node._engine).scan(keyspace.batches_prefix("r"))]
    assert len({batch[:30] for batch in batches}) == 3
    await stage.stop(crash=False)
    await stage.start(Registry())
    with pytest.raises(CodecFailed, match="--encryption"):
        await read(stage.node)


@pytest.mark.parametrize(("failures", "missed"), [(2, 0), (99, 100)])
@staged()
async def test_a_codec_that_fails_for_a_batch_does_not_stop_the_run(
    stage, failures, missed, caplog
):
    """The batch is tried again, and then counted as missed."""
    node = await start(stage, confiding, ["POISON", "END"], encryption=Codec(failures))
    items = await read(node)
    assert (len(items), items[0].missed, items[-1].value) == (200 - missed, missed, "end")
    assert ("could not be encrypted" in caplog.text) == bool(missed)
    assert "secret" not in caplog.text


# ------------------------------------------------------------------ .rwf
RWF = """
activity say(values: list<string>) -> int timeout 1m
activity stream.emit(item: json) timeout 1m

workflow greeting version 1 (name: string) -> int {
  compute count = say(["hello ", name])
  compute stream.emit({"count": count})
  return count
}
"""


@staged()
async def test_the_activities_of_a_rwf_workflow_emit(stage):
    """`emit` itself can be registered as one."""
    registry = Registry(activities=[say])
    registry.activity("stream.emit")(emit)
    await stage.start(registry)
    await stage.node.deploy_all(compiled(RWF))
    await stage.node.start_run("greeting", {"name": "Ann"}, id="r")
    assert [(item.source, item.value) for item in await read(stage.node)] == [
        ("0/count", "hello "),
        ("0/count", "Ann"),
        ("0/compute#0", {"count": 2}),
    ]
