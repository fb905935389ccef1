"""Encrypted runs take the batched path of plain ones."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from raftoral import Node
from raftoral.runtime.base.sealing import Sealer
from raftoral.runtime.execution.driver import Driver
from raftoral.security.keys import KeyRing, create_ring
from tests.bench.app import registry, ten
from tests.bench.processes import free_port


class _OwnCodec(KeyRing):
    """Counts as the codec of an application, which may wait."""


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
