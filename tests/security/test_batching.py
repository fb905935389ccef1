"""Encrypted runs take the batched path of plain ones."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from raftoral import Node
from raftoral.runtime.base.sealing import Sealer
from raftoral.runtime.execution.driver.driver import Driver
from raftoral.security import keys
from raftoral.security.keys import KeyRing, create_ring
from tests.harness.bench.app import registry, ten
from tests.harness.bench.processes import free_port


class _OwnCodec(KeyRing):
    """Counts as the codec of an application, which may wait."""


@pytest.mark.long
@pytest.mark.parametrize("codec", [KeyRing, _OwnCodec])
def test_steps_share_entries_and_are_not_decrypted_by_their_owner(tmp_path, monkeypatch, codec):
    """Twenty runs of ten steps. Only the start of each is opened."""
    create_ring(tmp_path / "keys")
    calls = Counter()
    for kind, name in ((Sealer, "open_event"), (Driver, "_propose")):

        def counted(*args, name=name, original=getattr(kind, name)):  # noqa: B008
            calls[name] += 1
            return original(*args)

        monkeypatch.setattr(kind, name, counted)

    async def main():
        async with Node(
            registry,
            data=tmp_path / "data",
            listen=f"127.0.0.1:{free_port()}",
            groups=1,
            encryption=codec(tmp_path / "keys"),
        ) as node:
            return await asyncio.gather(*(node.run(ten, 0) for _ in range(20)))

    assert asyncio.run(main()) == [45] * 20
    assert calls["open_event"] <= 2 * 20
    assert 10 <= calls["_propose"] < 200


def test_a_salt_serves_a_limited_number_of_values_each_with_its_own_nonce(tmp_path, monkeypatch):
    """Another ring reads them all, also with more salts than it keeps ciphers for."""
    monkeypatch.setattr(keys, "VALUES_PER_SALT", 3)
    create_ring(tmp_path / "keys")
    writer, reader = KeyRing(tmp_path / "keys"), KeyRing(tmp_path / "keys")

    async def main():
        stored = [await writer.encode(b"same") for _ in range(300)]
        assert {await reader.decode(each) for each in stored} == {b"same"}
        return stored

    heads = [each[: keys.HEAD_BYTES] for each in asyncio.run(main())]
    assert {*Counter(head[: -keys.NONCE_BYTES] for head in heads).values()} == {3}
    assert len({head[-keys.NONCE_BYTES :] for head in heads}) == 300
