"""A run that becomes encrypted repeats no work, and still knows the requests that it has had."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import pytest

from raftoral import (
    Approval,
    Callback,
    CallbackOver,
    CallWorkflow,
    Compute,
    ContinueAsNew,
    Flow,
    InvalidInput,
    Node,
    Parallel,
    ReceiveSignal,
    Registry,
    RunConflict,
    Sleep,
    Subscribe,
    Topic,
    UnknownCallback,
    Update,
    activity,
    durable,
    emit,
)
from raftoral.codec import Sealed
from raftoral.errors import CodecFailed
from raftoral.machines.runs.callback_tokens import hidden_token
from raftoral.replay import history, sealed_texts
from raftoral.runtime.base.routing import Routing
from raftoral.runtime.base.sealing import has_sealed
from raftoral.runtime.history.rhx import write_rhx
from raftoral.security.keys import KeyRing, create_ring, rotate_ring
from raftoral.testing.histories import load
from tests.harness.runs import player
from tests.harness.runs.generator import generate
from tests.security.markers_app import BROKEN, CALLS, TOKENS, hand_out, service, waiting
from tests.security.traces import until
from tests.storage.searching import contents

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

pytestmark = pytest.mark.long


@durable
def leaf(text: str) -> Flow[str]:
    """Do work, and then a step that may fail."""
    yield from Compute("first", service, f"{text} first")
    return (yield from Compute("second", service, text))


@durable
def tree() -> Flow[str]:
    """Have each kind of step after the one that fails, where a retry drops it and finds it again."""

    def fails() -> Flow[str]:
        yield from ReceiveSignal("fail")
        key = yield from Compute("plain", service, "plain")
        yield from Compute("keyed", service, "keyed").idempotency_key(f"after {key}")
        return (yield from CallWorkflow("failing", leaf, "child"))

    def works() -> Flow[str]:
        yield from ReceiveSignal("work")
        pending = yield from Callback("back", str)
        yield from Compute("hand", hand_out, "back", pending.token)
        yield from Compute("done", service, "done")
        yield from CallWorkflow("working", leaf, "sibling")
        return (yield from pending.wait())

    return " ".join((yield from Parallel("both", fails(), works())))


@activity(idempotent=True)
async def speak(text: str) -> None:
    """Add to the stream."""
    emit(text)


@durable
def rounds(number: int) -> Flow[None]:
    """Continue as new after each update."""
    yield from Compute("speak", speak, f"round {number}")
    if number < 2:
        yield from Update("next", str, str.upper)
        yield from ContinueAsNew(number + 1)
    yield from Sleep("1ms")


NEWS = Topic("news", str)


@durable
def answered() -> Flow[str]:
    """Fail with one callback and one approval read, and with another callback's result unread."""
    yield from Subscribe(NEWS, "k")
    read = yield from Callback("read", str)
    unread = yield from Callback("unread", str)
    yield from Compute("a", hand_out, "read", read.token)
    yield from Compute("b", hand_out, "unread", unread.token)
    first = yield from read.wait()
    yield from Approval("ok", 1, bool)
    yield from Compute("c", service, "broken")
    second = yield from unread.wait()
    return first + second + (yield from ReceiveSignal(NEWS))


@pytest.fixture
def play(tmp_path: Path) -> Callable[..., None]:
    """Return a function that runs each stage on a restarted node. All but the first have keys."""
    for each in BROKEN, CALLS, TOKENS:
        each.clear()
    create_ring(keys := tmp_path / "keys")
    registry = Registry.of(answered, NEWS, leaf, tree, rounds, waiting, service, hand_out, speak)

    async def stages(*all_stages: Callable[[Node], Awaitable[None]], keyless: Any = (0,)) -> None:
        for number, stage in enumerate(all_stages):
            options = {"encryption": None if number in keyless else keys, "groups": 2}
            async with Node(
                registry, data=tmp_path / "data", listen="127.0.0.1:0", **options
            ) as node:
                await stage(node)
            rotate_ring(keys)

    return lambda *each, **options: asyncio.run(stages(*each, **options))


@pytest.mark.parametrize("first", ["plain", "keyed", "child"])
def test_retries_keep_their_keys_and_their_completed_work(first: str, play: Any) -> None:
    """The step that failed without keys fails once more with them, and then so does each later one."""
    order = ["plain", "keyed", "child"]
    broken = order[order.index(first) :]

    async def before(node: Node) -> None:
        BROKEN.update(broken)
        await node.start(tree, id="t")
        await node.signal("t", "work")
        await until(node, "t", lambda _: "sibling" in dict(CALLS))
        await until(node, "t", lambda view: "working" not in str(view.standing))
        await node.signal("t", "fail")
        assert (await node.wait("t", 20)).status == "failed"

    async def after(node: Node) -> None:
        for each in broken:
            await node.retry("t")
            assert (await node.wait("t", 20)).status == "failed"
            BROKEN.remove(each)
        await node.retry("t")
        await until(node, "t", lambda view: [each.kind for each in view.standing] == ["callback"])
        await node.complete_callback(TOKENS["back"], "back")
        assert (await node.wait("t", 20)).result == "child back"
        for run in (
            "t",
            *(each.id for each in await node.list(name="leaf") if "failing" in each.id),
        ):
            assert has_sealed((await node.history(run)).stored[-1])

    play(before, after)
    texts = [text for text, _ in CALLS]
    assert len({*CALLS}) == len({*texts}), "a step has got another key"
    assert {each for each in texts if texts.count(each) > 1} == {*broken}


def test_answers_from_before_the_keys_count_after_a_retry(play: Any, tmp_path: Path) -> None:
    """An unread result is read, a repeated one succeeds, and an event for the failed run is encrypted."""

    async def answer(node: Node) -> None:
        await node.complete_callback(TOKENS["unread"], "two ")
        await node.complete_callback(TOKENS["read"], "one ")

    async def before(node: Node) -> None:
        BROKEN.add("broken")
        await node.start(answered, id="a")
        await until(node, "a", lambda _: "unread" in TOKENS)
        await answer(node)
        await until(node, "a", lambda view: "approval" in [each.kind for each in view.standing])
        TOKENS["approval"] = (await node.approvals())[0].id
        await node.decide(TOKENS["approval"], True)
        assert (await node.wait("a", 20)).status == "failed"

    async def after(node: Node) -> None:
        BROKEN.clear()
        await node.publish(NEWS, "k", "confidential")
        await until(node, "a", lambda view: "news" in str(view.unread))
        await node.retry("a")
        assert (await node.wait("a", 20)).result == "one two confidential"
        await answer(node)
        await node.decide(TOKENS["approval"], True)
        for other in (
            node.complete_callback(TOKENS["read"], "other"),
            node.decide(TOKENS["approval"], False),
        ):
            with pytest.raises(CallbackOver):
                await other

    play(before, after)
    assert b"confidential" not in contents(tmp_path / "data")


def test_requests_are_recognized_after_the_run_is_encrypted(play: Any, tmp_path: Path) -> None:
    """Also after a rotation. Another request under the same id is still refused."""

    async def send(node: Node, text: str) -> None:
        await node.start(rounds, 0, id="r")
        await node.pause("r", reason=text, request="p")
        await node.resume("r", request="q")

    async def before(node: Node) -> None:
        await send(node, "because")
        await node.put_schedule("s", rounds, [2], when="0 0 1 1 *")
        await node.pause_schedule("s", reason="because", request="p")
        await node.resume_schedule("s")

    async def after(node: Node) -> None:
        assert await node.update("r", "next", "one", id="u") == "ONE"
        await until(node, "r", lambda view: view.generation == 1 and view.standing)
        await send(node, "because")
        await node.pause_schedule("s", reason="because", request="p")
        for start in ({}, {"start": rounds, "input": [0]}):
            assert await node.update("r", "next", "one", id="u", **start) == "ONE"
        await node.pause("r", reason="sealed", request="p2")
        await node.resume("r", request="q2")
        for other in (
            node.start(rounds, 1, id="r"),
            node.pause("r", reason="why not", request="p"),
            node.pause("r", reason="why not", request="p2"),
            node.pause_schedule("s", reason="why not", request="p"),
            node.update("r", "next", "other", id="u"),
        ):
            with pytest.raises(RunConflict):
                await other
        view = await node.show("r")
        assert (view.status, view.generation, (await node.schedule("s")).paused) == (
            "running",
            1,
            False,
        )

    async def finally_(node: Node) -> None:
        await node.update("r", "next", "two")
        assert [each.value async for each in node.stream("r")] == [f"round {n}" for n in range(3)]
        first = await node.history("r", generation=0)
        assert history.decode(first.events[-1]).input == {"number": 1}
        (file := tmp_path / "first.rhx").write_bytes(write_rhx(first))
        assert load(file, KeyRing(tmp_path / "keys")).events == first.events

    play(before, after, after, finally_)


@pytest.mark.release
@pytest.mark.parametrize("seed", range(40))
def test_a_story_keeps_its_laws_if_keys_arrive_before_its_first_retry(seed: int) -> None:
    """Or before its first fork, or else early."""
    story = generate(seed)
    actions = story.get("actions", [])
    later = (n for n, each in enumerate(actions) if each["do"] in ("retry", "fork"))
    actions.insert(next(later, len(actions) // 3), {"do": "restart"})
    assert player.play({**story, "actions": actions, "encrypted": "later"}).violations == []


def test_the_stored_form_of_a_token_completes_nothing(play: Any) -> None:
    """Whoever reads a backup has that form."""

    async def stage(node: Node) -> None:
        await node.start(tree, id="t")
        await node.signal("t", "work")
        await until(node, "t", lambda view: any(each.kind == "callback" for each in view.standing))
        stored = map(history.decode, (await node.history("t")).stored)
        (opened,) = [each for each in stored if isinstance(each, history.CallbackOpened)]
        for token in (opened.token, hidden_token(TOKENS["back"]), opened.token.partition(".")[0]):
            for call in (node.complete_callback(token, "x"), node.beat_callback(token)):
                with pytest.raises(UnknownCallback):
                    await call
        await node.complete_callback(TOKENS["back"], "x")

    play(stage, keyless=())


def test_a_node_without_keys_stores_no_reason(play: Any) -> None:
    """It can still end a run, and shows what it cannot read as encrypted."""

    async def with_keys(node: Node) -> None:
        await node.start(waiting, id="w")
        await node.pause("w", reason="ü" * 2_000)
        assert (await node.show("w")).reason == "ü" * 2_000
        with pytest.raises(InvalidInput, match="form of an encrypted one"):
            await node.cancel("w", reason=sealed_texts.as_text(Sealed(bytes(16), b"x")))

    async def without(node: Node) -> None:
        with pytest.raises(CodecFailed, match="Without a reason"):
            await node.terminate("w", reason="because")
        await node.terminate("w")
        assert history.Paused("encrypted") in map(history.decode, (await node.history("w")).events)

    play(with_keys, without, keyless=(1,))


def test_nothing_new_is_written_before_the_upgrade_is_finished(play: Any) -> None:
    """A node of the last release could not read it."""
    supports = Routing.supports

    async def before(node: Node) -> None:
        await node.start(rounds, 1, id="r")

    async def after(node: Node) -> None:
        with patch.object(
            Routing,
            "supports",
            lambda self, name: name != "whole_encryption" and supports(self, name),
        ):
            await node.update("r", "next", "one")
            await node.wait("r", 20)
            await node.start(tree, id="t")
            await node.signal("t", "work")
            await until(
                node, "t", lambda view: any(each.kind == "callback" for each in view.standing)
            )
            await node.pause("t", reason="because")
        assert not (await node.history("r")).stored
        assert sealed_texts.PREFIX.encode() not in b"".join((await node.history("t")).stored)
        await node.complete_callback(TOKENS["back"], "x")

    play(before, after)
