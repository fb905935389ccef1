"""Requests with large values: few are in a node's memory, and their conversions do not add up on its loop."""

import asyncio
import json
import threading

import httpx
import pytest
from pydantic import BaseModel, field_validator

from raftoral import (
    Callback,
    Compute,
    Flow,
    InvalidInput,
    Node,
    ReceiveSignal,
    Registry,
    activity,
    durable,
)
from raftoral.api import bodies
from raftoral.api.app import application
from raftoral.api.guard import SMALL_BODY_BYTES_MAX
from raftoral.errors import Unavailable
from raftoral.interface.operations.lanes import LARGE, LARGE_ADMITTED_MAX
from raftoral.runtime.base.backpressure import LARGE_WAITING_MAX
from raftoral.runtime.node import Local
from raftoral.security.keys import create_ring
from tests.api.fakes import FakeNode
from tests.runtime.remote.rig import in_virtual_time
from tests.runtime.virtual_node import virtual_node
from tests.waiting import until_async

pytestmark = pytest.mark.long

TEXT = "x" * 300_000
THREADS, TOKENS = [], []


class Page(BaseModel):
    """Notes where it is validated."""

    text: str

    @field_validator("text")
    @classmethod
    def _note(cls, text):
        THREADS.append(threading.current_thread().name)
        return text


@activity("publish", idempotent=True)
async def publish(token: str) -> None:
    TOKENS.append(token)


@durable
def book(first: Page) -> Flow[list[Page]]:
    second = yield from ReceiveSignal("page", Page)
    third = yield from Callback("third", Page)
    yield from Compute("publish", publish, third.token)
    return [first, second, (yield from third.wait())]


REGISTRY = Registry(workflows=[book], activities=[publish])


@pytest.fixture(autouse=True)
def _nothing_is_noted():
    THREADS.clear()
    TOKENS.clear()


@pytest.mark.parametrize("encrypted", [False, True], ids=["plain", "encrypted"])
def test_a_large_value_is_validated_once_and_in_a_thread(tmp_path, encrypted):
    create_ring(tmp_path / "keys")
    keys = {"encryption": tmp_path / "keys"} if encrypted else {}

    async def story():
        async with Node(REGISTRY, data=":memory:", listen="127.0.0.1:0", groups=1, **keys) as node:
            run = await node.start(book, {"text": TEXT})
            with pytest.raises(InvalidInput, match="text"):
                await run.signal("page", {"text": [TEXT]})
            await run.signal("page", {"text": TEXT})
            await until_async(lambda: TOKENS)
            await node.complete_callback(TOKENS[0], {"text": TEXT})
            assert [each.text for each in await run.result()] == [TEXT] * 3

    asyncio.run(story())
    assert THREADS == ["raftoral-job"] * 3


@pytest.mark.parametrize("text", ["small", TEXT], ids=["small", "large"])
@in_virtual_time
async def test_a_run_rests_before_it_converts_a_large_value(text):
    async with virtual_node(REGISTRY) as node:
        page = Page(text=text)
        for send in (
            lambda: node.start(book, page, id="r"),
            lambda: node.signal("r", "page", page),
            lambda: node.complete_callback(TOKENS[0], page),
        ):
            await send()
            guard = node.engine.services.starts.guard
            assert guard.is_resting(("run", "book", 1)) == (text is TEXT)
            await asyncio.sleep(1)
        assert (await node.show("r")).status == "completed"


def test_few_large_requests_wait_and_small_ones_pass_them():
    async def story():
        async with Node(REGISTRY, data=":memory:", listen="127.0.0.1:0", groups=1) as node:
            lane, remote, page = node._engine.lanes[LARGE], Local(node), Page(text=TEXT)
            taken = [await lane.admit() for _ in range(LARGE_ADMITTED_MAX)]
            starts = asyncio.gather(*(remote.start(book, page) for _ in range(LARGE_WAITING_MAX)))
            await until_async(lambda: lane.waiting == LARGE_WAITING_MAX)
            with pytest.raises(Unavailable, match="overloaded"):
                await remote.start(book, page)
            await remote.start(book, Page(text="small"))
            taken[0].release()
            await starts

    asyncio.run(story())


@in_virtual_time
async def test_few_large_bodies_are_read_at_once_and_a_stalled_one_loses_its_slot(monkeypatch):
    monkeypatch.setattr(bodies, "WAITING_MAX", 1)
    body = json.dumps({"name": "order", "input": ["x" * SMALL_BODY_BYTES_MAX]}).encode()
    transport = httpx.ASGITransport(application(FakeNode(), "127.0.0.1", trust="all"))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:

        async def stalling():
            yield body[:-1]
            await asyncio.Event().wait()

        async def post(content):
            headers = {"content-type": "application/json"}
            task = asyncio.create_task(client.post("/v1/runs", content=content, headers=headers))
            await asyncio.sleep(1)
            return task

        stalled = [await post(stalling()) for _ in range(LARGE_ADMITTED_MAX)]
        waiting, refused, small = [await post(each) for each in (body, body, b'{"name": "order"}')]
        assert not waiting.done()
        assert "overloaded" in refused.result().text
        assert small.result().status_code == 200
        assert (await waiting).status_code == 200
        assert all("did not arrive" in each.text for each in await asyncio.gather(*stalled))
