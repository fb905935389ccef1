"""Steps on other runs while operators pause, upgrade, migrate, encrypt, restore and delete."""

import asyncio

import httpx
import pytest

from raftoral import Node, RunConflict
from raftoral.interface.explanations import why
from raftoral.runtime.backup.recovery import Recovery
from raftoral.security.keys import create_ring
from tests.harness.runs.cluster_stage import ClusterStage
from tests.restoring import restore_open
from tests.runtime.control.ask_flows import BROKEN, LEDGER, REGISTRY, asker, cluster, desk
from tests.runtime.control.asks import ask, virtual
from tests.runtime.definitions.releases import Project


@virtual
async def test_a_paused_run_sends_nothing():
    """It records the response that it has been waiting for, at the latest when it is resumed."""
    async with cluster() as node:
        await node.start(desk, id="d")
        await ask(node, "update", "signal")
        title = why(await node.show("r"), node.clock.wall()).title
        assert title.startswith("It is waiting for run d to respond to the update take")
        await node.pause("r")
        await asyncio.sleep(15)
        assert LEDGER == ["seat"]
        await node.resume("r")
        await node.reaches("r", "completed")
    assert LEDGER == ["seat", "hello"]


@pytest.mark.long
@virtual
async def test_either_run_can_be_deleted():
    """A new run with the sender's id sends new messages, and gets no reply that was meant for the old one."""
    async with cluster() as node:
        await node.start(desk, id="d")
        await ask(node, "update")
        await node.terminate("r")
        await node.delete("r")
        await node.start(asker, "d", ["update", "end", "result"], id="r", policy="retry_failed")
        assert "seat2" in (await node.reaches("r", "completed", 30)).result
        await node.delete("d")
        await node.start(asker, "d", ["result"], id="late")
        assert (await node.reaches("late", "failed")).error.name == "ResultExpired"


@pytest.mark.long
@virtual
async def test_a_waiting_run_is_evicted():
    """The reply wakes it."""
    async with cluster() as node:
        (executor,) = node.engine.executors.values()
        executor.cached_runs_max = 0
        await ask(node, "update with start")
        assert "r" in executor.evicted
        assert (await node.reaches("r", "completed", 15)).result == "['seat1']"


BODY = """
    from raftoral import RunRef
    yield from RunRef("d").signal("note", 1).compensate(RunRef("d").signal("undo", 2))
    return (yield from RunRef("d").update("take"))
"""
TARGET = """
    @durable
    def parent():
        yield from ReceiveSignal("go")
        take = yield from Update("take").later()
        yield from take.respond("seat")
        yield from ReceiveSignal("note")
"""


@pytest.mark.long
def test_an_edit_of_a_sent_message_or_its_compensation_is_refused(tmp_path):
    """The run continues on the previous release."""
    app = Project(tmp_path)
    write = app.write
    app.write = lambda body: write(body, more=TARGET)

    @app.play
    async def _():
        await app.release(BODY)
        await app.start("parent", id="d")
        await app.start()
        for edit in [('"d").u', '"e").u'), ("take", "get"), ("1", "3"), ("2", "3"), ("undo", "x")]:
            assert "send#" in await app.refusal(BODY.replace(*edit))
        await app.go("d")
        assert (await app.view()).result == "seat"


@pytest.mark.long
def test_a_run_migrates_while_it_waits_for_a_response(tmp_path):
    """But not to a version that would have sent something else."""
    app = Project(tmp_path)
    body = BODY.replace('"take"))', '"take", run_version() == 3)), run_version()')

    @app.play
    async def _():
        for version in (1, 2, 3):
            module = await app.release(body, f"version={version}, since=1", more=TARGET)
        await app.start("parent", id="d")
        await app.start(module.flow.at(1))
        with pytest.raises(RunConflict, match="send#1"):
            await app.node.migrate("r", 3)
        await app.node.migrate("r", 2)
        await app.go("d")
        assert [*(await app.view()).result] == ["seat", 2]


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize("plain", ["", "d", "r"])
def test_payloads_and_responses_are_encrypted(tmp_path, plain):
    """On three nodes, of which some crash. The run ``plain`` is older than the key."""
    create_ring(tmp_path / "keys")
    stage = ClusterStage(1)
    verbs = ["sleep", "signal with start", "signal", "update", "end", "result"]
    runs = {"d": (desk,), "r": (asker, "d", verbs)}

    async def story():
        if plain:
            await stage.start(REGISTRY)
            await stage.node.start(*runs[plain], id=plain)
            await stage.stop(crash=False, everyone=True)
        await stage.start(REGISTRY, encryption=tmp_path / "keys")
        if plain != "r":
            await stage.node.start(*runs["r"], id="r")
        await asyncio.sleep(63)
        await stage.node.start(asker, "d", ["bad signal"], id="bad")
        await stage.stop(crash=True)
        await stage.start(REGISTRY, encryption=tmp_path / "keys")
        assert "'seat1', Note(text='bye1'" in (await stage.node.wait("r", 60)).result
        assert (await stage.node.show("bad")).error.name == "InvalidInput"
        for secret in (b"\xa5hello", b"seat1", b"bye1"):  # The stored source has "hello" in quotes.
            assert (secret in stage.stored()) == bool(plain)

    LEDGER.clear()
    BROKEN.clear()
    assert stage.run(story()) == []
    assert LEDGER == ["hello", "hello", "seat", "bye"]


@pytest.mark.long
@pytest.mark.processes
def test_a_wait_continues_after_a_restore_and_a_recovery(tmp_path):
    """The console links to the target."""

    def node_in(folder):
        return Node(REGISTRY, data=tmp_path / folder, listen="127.0.0.1:0", groups=4)

    async def before():
        async with (
            node_in("old") as node,
            httpx.AsyncClient(
                transport=httpx.ASGITransport(node.asgi()), base_url="https://shop.test"
            ) as web,
        ):
            await node.start(asker, "d", ["signal with start", "result"], id="r")
            await web.post("/session", json={"token": await node.create_token("read")})
            while "for the result of run d" not in (page := (await web.get("/runs/r")).text):  # noqa: ASYNC110 - as a browser polls
                await asyncio.sleep(0.02)
            assert '/runs/d"' in page
            assert "hello" not in page
            return b"".join([chunk async for chunk in node.backup()])

    async def after(folder):
        async with node_in(folder) as node:
            await node.signal("d", "end", folder)
            while not (view := await node.wait("r", 0.1)).ended:
                for each in await node.list(status="parked"):
                    await node.resume(each.id)
            assert f"{folder}1" in view.result

    (tmp_path / "backup").write_bytes(asyncio.run(before()))
    restore_open(tmp_path / "backup", tmp_path / "new")
    asyncio.run(after("new"))
    with Recovery([tmp_path / "old"]) as recovery:
        recovery.rebuild(reopen=True)
    asyncio.run(after("old"))
