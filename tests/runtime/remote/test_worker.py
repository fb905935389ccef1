"""`Worker` with a real node, over HTTP."""

import asyncio
import logging
import os
import threading
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import pytest

from raftoral import (
    AsyncClient,
    Forbidden,
    Node,
    Registry,
    RunHeld,
    Unauthenticated,
    UsageError,
    Worker,
    activity,
    current_attempt,
    remember,
)
from raftoral.codec import pack_record
from raftoral.interface.operations.work import Work
from raftoral.runtime.execution.remote import enrolment, protocol
from raftoral.security.keys import create_ring
from tests.runtime.pods import eventually
from tests.runtime.remote.rig import app


@dataclass
class Page:
    """An argument that is converted from plain data."""

    number: int


@activity("in_process", process=True)
def in_process(page: Page) -> list:
    """Return the page's number and the process."""
    return [page.number, os.getpid()]


@activity("in_thread")
def in_thread(text: str) -> str:
    """Record a part."""
    return remember("upper", text.upper)


@activity("on_loop")
async def on_loop(secret: str = "") -> str:
    """Return the name of the loop's thread, or quote a secret."""
    if secret:
        raise ValueError(secret)
    return threading.current_thread().name


@activity("pages", process=True, retry=True)
def pages(ledger: str) -> int:
    """Record parts until the first attempt is ended. The next one adds none that is in the ledger."""

    def write(number):
        with Path(ledger).open("a") as file:
            file.write(f"{number}\n")
        return current_attempt().attempt

    return next(number for number in count() if remember(str(number), write, number) > 1)


ACTIVITIES = Registry(activities=[pages, in_process, in_thread, on_loop])


def real_node(**settings):
    """Return a node without activities."""
    return Node(
        app(), listen="127.0.0.1:0", http="127.0.0.1:0", groups=1, **{"data": ":memory:"} | settings
    )


@pytest.mark.release
@pytest.mark.processes
def test_a_worker_runs_tasks_threads_and_processes():
    """Values of the largest size pass too, and it leaves no thread or session."""

    async def main():
        async with asyncio.timeout(120), real_node() as node:
            async with Worker(ACTIVITIES, node.url, token=await node.create_token("work")):
                assert await node.run("one", "on_loop", []) == "MainThread"
                assert await node.run("one", "in_thread", ["x" * 250_000]) == "X" * 250_000
                number, pid = await node.run("one", "in_process", [{"number": 7}])
                assert (number, pid != os.getpid()) == (7, True)
            assert not node._engine.remote.dispatcher.sessions
        assert "raftoral-worker" not in {each.name for each in threading.enumerate()}

    asyncio.run(main())


@pytest.mark.long
@pytest.mark.processes
def test_a_process_on_a_worker_ends_after_its_part_when_its_owner_stops(tmp_path):
    """The stop does not need its grace, and no part is repeated."""

    async def main():
        ledger, url = tmp_path / "ledger", f"unix:{tmp_path}/api"
        node = Node(
            app(),
            data=tmp_path / "data",
            listen="127.0.0.1:0",
            http=url,
            groups=1,
            stop_grace=3_600,
        )
        async with asyncio.timeout(120), node, Worker(ACTIVITIES, url):
            await node.start("one", "pages", [str(ledger)], id="r")
            await eventually(ledger.exists)
            await node.stop()
            await node.start()
            last = (await node.wait("r")).result
        assert ledger.read_text().split() == [*map(str, range(last + 1))]

    asyncio.run(main())


@pytest.mark.long
def test_a_session_needs_the_scope_and_belongs_to_its_token(caplog, monkeypatch):
    """Its start and refused requests are audited, and a revoked token ends the worker."""
    monkeypatch.setattr(enrolment, "RETRY_S", 0.05)
    monkeypatch.setattr(enrolment, "POLL_S", 0.05)
    caplog.set_level(logging.INFO, "raftoral.audit")

    async def main():
        async with asyncio.timeout(120), real_node() as node:
            earlier = await node.create_token("read,values,act,operate,admin")
            with pytest.raises(Forbidden, match="needs the scope work"):
                await Worker(ACTIVITIES, node.url, token=earlier).start()
            token, other = [await node.create_token("work", name="gpu") for _ in range(2)]
            caplog.clear()
            async with (
                Worker(ACTIVITIES, node.url, token=token) as worker,
                AsyncClient(node.url, token=other) as client,
            ):
                await node.run("one", "on_loop", [])
                (session,) = node._engine.remote.dispatcher.sessions.values()
                wait, name = (
                    pack_record(protocol.Wait(session.key)),
                    session.caller.removeprefix("worker "),
                )
                with pytest.raises(Forbidden, match="belongs to another token"):
                    await client._transport.call(
                        Work(protocol.PROTOCOL, 1, "wait", wait, caller=name)
                    )
                assert [
                    (each.what, each.outcome)
                    for each in caplog.records
                    if each.name == "raftoral.audit"
                ] == [
                    ("POST /v1/work (offers)", "ok"),
                    ("POST /v1/work (a session with node 1)", "ok"),
                    ("POST /v1/work", "forbidden"),
                ]
                with pytest.raises(Forbidden, match="needs the scope read and values and act"):
                    await client._transport.call(Work(protocol.PROTOCOL, 0, "outbox", b""))
                await node.revoke_token(token)
                assert isinstance(await worker.failed(), Unauthenticated)

    asyncio.run(main())


@pytest.mark.parametrize(
    "options",
    [
        {"slots": 0},
        {"slots": "8"},
        {"name": "a\nb"},
        {"stop_grace": -1},
        {"activity_processes": 0},
        {"timeout": None},
    ],
)
def test_an_invalid_option_is_named(options):
    """Before anything starts."""
    with pytest.raises(UsageError, match=next(iter(options))):
        Worker(ACTIVITIES, **options)


@pytest.mark.long
def test_a_worker_of_an_encrypted_cluster_logs_no_values(tmp_path, caplog):
    """The node's own filter is removed here, since they share the process."""
    create_ring(tmp_path / "keys")

    async def main():
        async with (
            asyncio.timeout(120),
            real_node(encryption=tmp_path / "keys", trust="user") as node,
        ):
            node._engine.services.routing.encryption.close()
            async with Worker(ACTIVITIES, node.url):
                with pytest.raises(RunHeld):
                    await node.run("one", "on_loop", ["confidential"], id="r")
                assert "confidential" in (await node.show("r")).attempts[0].error

    asyncio.run(main())
    assert ("in on_loop" in caplog.text, "confidential" in caplog.text) == (True, False)
