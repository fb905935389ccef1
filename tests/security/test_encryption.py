"""Encrypted clusters, over real sockets and disks."""

from __future__ import annotations

import asyncio
import logging
import re
import shutil
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from raftoral import AsyncClient, Node, RunConflict, RunParked, UsageError, WorkflowFailed
from raftoral.cli import main
from raftoral.errors import CodecFailed, InvalidInput
from raftoral.groups.config import HostConfig
from raftoral.replay.history import decode
from raftoral.runtime import engine
from raftoral.runtime.execution.driver import driver, executor
from raftoral.runtime.execution.replays import vault
from raftoral.runtime.history.rhx import write_rhx
from raftoral.security.keys import KeyRing, create_ring, rotate_ring
from raftoral.testing.histories import find_divergence, load
from tests.harness.bench.processes import free_port
from tests.runtime.non_members import without_seats
from tests.security import secrets_app as app
from tests.security.traces import stored, tap, until

pytestmark = pytest.mark.processes

SECRET = "Xq7Zebra"
KINDS = (
    "cell", "log", "part", "beat", "signal", "update", "update-answer", "back", "child", "child-anew",
    "result", "error", "field", "kept", "argument", "parked", "schedule",
)  # fmt: skip


@pytest.fixture
def keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a new key file."""
    monkeypatch.setattr(driver, "HEARTBEATS_EVERY_S", 0.1)
    monkeypatch.setattr(vault, "RETRY_DELAY_S", 0.05)
    app.SEEN.clear()
    assert main(["keys", "create", str(tmp_path / "keys")]) == 0
    return tmp_path / "keys"


def _node(data: Path, codec: Any, **more: Any) -> Node:
    more.setdefault("listen", "127.0.0.1:0")
    return Node(app.registry, data=data, groups=1, encryption=codec, stop_grace=0, **more)


async def _story(folder: Path, keys: Path | None) -> dict[str, bytes]:
    """Use everything on three members, through a fourth node; return exports and a backup."""
    at = [f"127.0.0.1:{free_port()}" for _ in range(4)]
    *members, node = (
        _node(folder / str(n), keys, listen=each, join=at[:3], expect=3, plain_cells="stage")
        for n, each in enumerate(at)
    )
    async with AsyncExitStack() as stack:
        stack.enter_context(without_seats())
        await asyncio.gather(*map(stack.enter_async_context, members))
        await stack.enter_async_context(node)
        run = await node.start(app.everything, SECRET, id="all")
        moved = await node.start("secrets.waiting", SECRET, id="moved", version=1)
        view = await until(node, "all", lambda v: v.attempts and v.attempts[0].heartbeat)
        await until(node, "moved", lambda v: v.events == 2)
        assert await run.query("who") == f"{SECRET}-cell-query"
        if keys:
            rotate_ring(keys)
        await node.start(app.everything, SECRET, id="all")
        with pytest.raises(RunConflict):
            await node.start(app.everything, f"{SECRET}-other", id="all")
        cells = {"who": f"{SECRET}-cell", "stage": "open"}
        assert [each.attributes for each in await node.list(attributes=cells)] == [cells]
        assert await node.list(attributes={"who": SECRET}) == []
        for where in (f'cells.who == "{SECRET}-cell"', 'cells.who != "x" and cells.stage > "a"'):
            assert [each.id for each in await node.list(where=where)] == ["all"]
        if keys:
            with pytest.raises(InvalidInput, match="--plain-cells"):
                await node.list(where='cells.who > "a"')
        assert SECRET not in str(await node.count("step")) + await members[0].metrics()
        await run.signal("go", f"{SECRET}-signal")
        (owner,) = [each for each in members if (await each.status()).node == view.owner]
        await owner.stop()
        assert await run.update("ask", f"{SECRET}-update", timeout=20) == f"{SECRET}-update-answer"
        for _ in range(2):
            await node.complete_callback(app.SEEN["token"], f"{SECRET}-back")
        ends = (f"part {SECRET}-beat", "signal", "update", "back", "child-anew", "result")
        assert await run.result(20) == [f"{SECRET}-{each}" for each in ends]

        failing = await node.start(app.failing, SECRET, id="failing")
        with pytest.raises(WorkflowFailed, match=f"{SECRET}-error"):
            await failing.result(20)
        app.SEEN["mended"] = True
        await failing.retry()
        assert await failing.result(20) == f"{SECRET}-kept"
        assert (
            app.SEEN[f"{SECRET}-part"] == app.SEEN[f"{SECRET}-kept"] == len(app.SEEN["keys"]) == 1
        )
        with pytest.raises(RunParked):
            await node.run(app.buggy, SECRET, id="buggy", timeout=20)
        await until(node, "buggy", lambda v: f"{SECRET}-parked" in v.reason)

        await node.fork("moved", 2, new_id="fork")
        await node.migrate("moved", 2)
        for each in ("moved", "fork"):
            await node.signal(each, "go", "!")
        assert await moved.result(20) == f"{SECRET}!2"
        assert (await node.wait("fork", 20)).result == f"{SECRET}!"

        given = [f"{SECRET}-schedule"]
        first = await node.put_schedule("s", app.child, given, when="0 0 1 1 *")
        assert await node.put_schedule("s", app.child, given, when="0 0 1 1 *") == first
        assert [each.spec.input for each in await node.schedules()] == [given]
        assert (await node.wait(await node.trigger_schedule("s"), 20)).result == f"{given[0]}-anew"
        history = await run.history()
        assert find_divergence(history, app.everything) is None
        assert [data async for steps in run.follow() for data in steps.events] == history.events
        kind = executor.Executor
        with patch.object(kind, "reload", autospec=True, side_effect=kind.reload) as snapshot:
            await node.remove_node(view.owner)
            await until(node, "all", lambda _view: snapshot.called)
        assert (await run.history()).events == history.events
        backup = b"".join([piece async for piece in node.backup()])
        return {"export": write_rhx(history), "backup": backup}


@pytest.mark.long
@pytest.mark.parametrize("encrypted", [True, False])
def test_a_known_payload_is_found_nowhere_and_without_keys_everywhere(
    encrypted: bool,
    keys: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The same story and the same search, with and without encryption."""
    traffic = tap(monkeypatch)
    short_logs = partial(HostConfig, log_entries_max=10, log_entries_margin=5)
    monkeypatch.setattr(engine, "HostConfig", short_logs)
    caplog.set_level(logging.DEBUG, "raftoral")
    (tmp_path / "data").mkdir()
    places = asyncio.run(_story(tmp_path / "data", keys if encrypted else None))
    places |= {
        "traffic": b"".join(traffic),
        "log": caplog.text.encode(),
        "data": stored(tmp_path / "data"),
    }
    found = [name for name, data in places.items() if SECRET.encode() in data]
    assert found == ([] if encrypted else [*places])
    if not encrypted:
        for place, kinds in (("data", KINDS), ("traffic", (*KINDS, "cell-query"))):
            assert [one for one in kinds if f"{SECRET}-{one}".encode() not in places[place]] == []


@pytest.mark.long
@pytest.mark.parametrize("encrypted", [True, False])
def test_each_member_says_what_a_new_run_waits_for(
    encrypted: bool, keys: Path, tmp_path: Path
) -> None:
    """Also one that has not begun to follow it."""

    async def story() -> None:
        at = [f"127.0.0.1:{free_port()}" for _ in range(2)]
        nodes = [
            _node(tmp_path / str(n), keys if encrypted else None, listen=each, join=at, expect=2)
            for n, each in enumerate(at)
        ]
        async with AsyncExitStack() as stack:
            await asyncio.gather(*map(stack.enter_async_context, nodes))
            await nodes[0].start(app.waiting.at(1), "", id="new")
            for node in nodes:
                while (await node.show("new", local=True)).events < 2:  # noqa: ASYNC110 - it has no event
                    await asyncio.sleep(0.005)
                assert "go" in (await node.show("new")).waiting_for

    asyncio.run(story())


@pytest.mark.long
def test_without_its_keys_a_run_waits_and_nothing_plain_is_written(
    keys: Path, tmp_path: Path
) -> None:
    """No keys, other keys and old keys fail no run; one from before the encryption goes on."""
    data, other, old = tmp_path / "data", tmp_path / "other", tmp_path / "old"
    create_ring(other)
    shutil.copy(keys, old)
    assert main(["keys", "rotate", str(keys)]) == 0

    async def story() -> None:
        async with _node(data, None) as node:
            await node.start(app.waiting.at(1), "plain", id="before")
        async with _node(data, keys) as node:
            before = await node.start(app.waiting.at(1), "plain", id="before")
            await before.signal("go", "!")
            assert await before.result(10) == "plain!"
            await node.start(app.waiting.at(1), SECRET, id="live")
            await node.run(app.child, SECRET, id="done")
        for wrong in (None, other):
            async with _node(data, wrong) as node:
                for call in (
                    node.start(app.child, SECRET),
                    node.signal("live", "go", SECRET),
                    node.wait("done"),
                ):
                    with pytest.raises(CodecFailed, match="--encryption"):
                        await call
                assert (await node.show("done")).result == "encrypted"
                assert "encrypted" in decode((await node.history("done")).events[-1])
                await until(node, "live", lambda v: v.status == "parked" and "keys" in v.reason)
        async with _node(data, old) as node:
            await node.signal("live", "go", "!")
            await until(node, "live", lambda v: "raftoral keys merge" in v.reason)
            shutil.copy(keys, old)
            assert (await node.wait("live", 10)).result == f"{SECRET}!"

    asyncio.run(story())
    assert SECRET.encode() not in stored(data)


@pytest.mark.long
def test_an_export_opens_only_with_the_key(
    keys: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """What a client exports is encrypted, and so is what the debugger exports of it."""
    http, file, again = f"127.0.0.1:{free_port()}", tmp_path / "run.rhx", tmp_path / "again.rhx"

    async def story() -> bytes:
        async with (
            _node(tmp_path / "data", keys, http=http, trust="user"),
            AsyncClient(f"http://{http}") as client,
        ):
            await client.run("secrets.child", SECRET, id="run")
            return write_rhx(await client.history("run"))

    file.write_bytes(asyncio.run(story()))
    with pytest.raises(UsageError, match="are encrypted"):
        load(file)
    monkeypatch.setenv("RAFTORAL_ENCRYPTION", str(keys))
    (script := tmp_path / "script").write_text(f"continue\nexport {again}\n")
    assert (
        main(["debug", str(file), "--script", str(script), "--app", f"{app.__name__}:registry"])
        == 0
    )
    assert SECRET in capsys.readouterr().out
    assert SECRET.encode() not in file.read_bytes() + again.read_bytes()


class _Store:
    """An object store that is slow, and fails at each fifth call once it is ``shaky``."""

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.calls = 0
        self.shaky = False

    async def put(self, name: str, data: bytes) -> None:
        self.objects[name] = data
        await self.get(name)

    async def get(self, name: str) -> bytes:
        await asyncio.sleep(0.002)
        self.calls += 1
        if self.shaky and self.calls % 5 == 0:
            raise ConnectionError
        return self.objects[name]


@pytest.mark.long
def test_the_codec_of_the_documents_moves_large_values(keys: Path, tmp_path: Path) -> None:
    """Histories stay small, and runs outlast a store that fails."""
    page = (Path(__file__).parents[2] / "docs" / "reference" / "access.md").read_text()
    page = page.partition("## A custom codec")[2]
    names: dict[str, Any] = {}
    exec(re.findall(r"```python\n(.*?)```", page, re.DOTALL)[0], names)
    store, large = _Store(), SECRET * 10_000

    async def story() -> None:
        async with _node(tmp_path / "data", names["Offloading"](keys, store)) as node:
            runs = await asyncio.gather(*(node.start(app.child, large) for _ in range(5)))
            store.shaky = True
            for run in runs:
                await until(node, run.id, lambda v: v.ended)
            store.shaky = False
            for run in runs:
                assert await run.result() == f"{large}-anew"
                assert sum(map(len, (await run.history()).stored)) < 1_000

    asyncio.run(story())
    assert SECRET.encode() not in b"".join(store.objects.values())


def test_a_ring_is_private_is_never_replaced_and_notices_each_changed_byte(keys: Path) -> None:
    """Nor does it encrypt a value twice in the same way."""
    assert keys.stat().st_mode & 0o777 == 0o600
    assert main(["keys", "create", str(keys)]) != 0

    async def story(ring: KeyRing) -> None:
        data = await ring.encode(b"value")
        assert data != await ring.encode(b"value")
        for at, byte in enumerate(data):
            for damaged in (data[:at], data[:at] + bytes([byte ^ 1]) + data[at + 1 :]):
                with pytest.raises(CodecFailed):
                    await ring.decode(damaged)

    asyncio.run(story(KeyRing(keys)))
