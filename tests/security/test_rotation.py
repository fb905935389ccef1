"""Key rotation: the files, and real nodes that get a key late or lose one."""

from __future__ import annotations

import asyncio
import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from raftoral import Node
from raftoral.cli import main
from raftoral.replay.history import decode
from raftoral.runtime.execution.replays import vault
from raftoral.security.keys import ID_BYTES, KeyRing, create_ring, merge_rings, rotate_ring
from tests.harness.bench.processes import free_port
from tests.security import secrets_app as app
from tests.waiting import until_async

pytestmark = pytest.mark.processes


def ids(file: Path) -> list[str]:
    """Return the ids in a key file."""
    return [each.hex() for each in KeyRing(file).ids()]


def drop_oldest(file: Path) -> None:
    """Delete the first key of a file."""
    ring = json.loads(file.read_text())
    file.write_text(json.dumps(ring | {"keys": ring["keys"][1:]}))


def test_a_merge_adds_keys_in_their_order_and_refuses_another_ring(tmp_path, capsys) -> None:
    """The file keeps its mode, and a link to it stays a link."""
    ours, theirs, link, foreign = (tmp_path / name for name in "abcd")
    create_ring(ours)
    rotate_ring(ours)
    shutil.copy(ours, theirs)
    old, new, newer = ids(ours), rotate_ring(ours), rotate_ring(theirs)
    drop_oldest(ours)
    ours.chmod(0o640)
    link.symlink_to(ours)
    assert main(["keys", "merge", str(link), str(theirs)]) == 0
    assert f"{old[0]}, {newer}" in capsys.readouterr().out
    assert (ids(ours), ours.stat().st_mode & 0o777) == ([*old, new, newer], 0o640)
    assert merge_rings(ours, theirs) == []
    create_ring(foreign)
    for other in (foreign, tmp_path / "absent", Path(__file__)):
        assert main(["keys", "merge", str(ours), str(other)]) == 2
    assert ids(ours) == [*old, new, newer]
    assert sorted(tmp_path.iterdir()) == [ours, theirs, link, foreign]


def test_concurrent_rotations_lose_no_key(tmp_path: Path) -> None:
    """Nodes may share one file."""
    create_ring(tmp_path / "keys")
    with ThreadPoolExecutor(4) as threads:
        added = [*threads.map(rotate_ring, [tmp_path / "keys"] * 8)]
    assert sorted(ids(tmp_path / "keys")[1:]) == sorted(added)


async def key_warnings(node: Node, count: int) -> list:
    """Return the warnings about keys, once there are so many."""

    async def look():
        found = [each for each in (await node.status()).warnings if each.code.startswith("key_")]
        return len(found) == count and [found]

    return (await until_async(look))[0]


async def key_of_new_run(node: Node) -> str:
    """Return the id of the key that a node encrypts with."""
    run = await node.start(app.waiting.at(1), "x")
    return decode((await node.history(run.id)).stored[0]).input.data[:ID_BYTES].hex()


@pytest.mark.long
def test_a_new_key_waits_for_every_node(tmp_path: Path) -> None:
    """The warning names the key and the nodes, until the last one has merged it."""
    files = [tmp_path / f"{n}.keys" for n in range(3)]
    create_ring(files[0])
    for file in files[1:]:
        shutil.copy(files[0], file)
    at = [f"127.0.0.1:{free_port()}" for _ in files]
    same = {"join": at, "expect": 3, "groups": 1, "stop_grace": 0}

    async def story() -> None:
        nodes = [
            Node(
                app.registry,
                data=tmp_path / str(n),
                name=f"n{n}",
                listen=at[n],
                encryption=file,
                **same,
            )
            for n, file in enumerate(files)
        ]
        async with AsyncExitStack() as stack:
            await asyncio.gather(*map(stack.enter_async_context, nodes))
            (old,), new = ids(files[0]), rotate_ring(files[0])
            await key_warnings(nodes[0], 2)
            merge_rings(files[1], files[0])
            (warning,) = await key_warnings(nodes[0], 1)
            assert (warning.code, warning.severity) == ("key_waiting", "warning")
            assert new in warning.text
            assert "(n2)" in warning.text
            assert [await key_of_new_run(each) for each in nodes] == [old] * 3
            merge_rings(files[2], files[1])
            for node in nodes:
                await key_warnings(node, 0)
                assert await key_of_new_run(node) == new

    asyncio.run(story())


@pytest.mark.long
def test_a_missing_key_is_in_doctor_attention_and_metrics(tmp_path, monkeypatch) -> None:
    """The node starts, and the run continues once the key is back."""
    monkeypatch.setattr(vault, "RETRY_DELAY_S", 0.05)
    file, copy = tmp_path / "keys", tmp_path / "copy"
    create_ring(file)
    (old,) = ids(file)
    options = {"data": tmp_path / "data", "listen": "127.0.0.1:0", "groups": 1, "encryption": file}

    async def story() -> None:
        async with Node(app.registry, **options) as node:
            await node.start(app.waiting.at(1), "x", id="old")
        rotate_ring(file)
        shutil.copy(file, copy)
        drop_oldest(file)
        async with Node(app.registry, **options) as node:
            (error,) = await key_warnings(node, 1)
            assert (error.code, error.severity, old in error.text) == ("key_missing", "error", True)

            async def causes():
                return [each for each in (await node.attention()).causes if old in each.message]

            assert [each.runs for each in await until_async(causes)] == [1]
            page = await node.metrics()
            assert 'raftoral_warnings{code="key_missing",severity="error"} 1.0' in page
            assert 'raftoral_warnings{code="run_stuck",severity="warning"} 1.0' in page
            merge_rings(file, copy)
            await node.signal("old", "go", "!")
            assert (await node.wait("old", 10)).result == "x!"
            await key_warnings(node, 0)

    asyncio.run(story())
