"""Encrypted runs on executors whose proposals get lost, with a codec that is slow and fails."""

from __future__ import annotations

import asyncio
from hashlib import sha256
from random import Random

import pytest

from raftoral import Checkpoint, Compute, Flow, Parallel, ReceiveSignal, activity, durable
from raftoral.codec import normalize_packed, pack
from raftoral.ids import Index, RunId, Version
from raftoral.machines.commands import Pause, Resume, Signal, StartRun
from raftoral.runtime.base.sealing import Sealer
from tests import virtual
from tests.runtime.executors import Port, check_history, cluster, end, registry


class _Shaky:
    def __init__(self, chance: Random) -> None:
        self._chance = chance

    async def encode(self, data: bytes) -> bytes:
        return self._chance.randbytes(4) + await self._turned(data)

    async def decode(self, data: bytes) -> bytes:
        return await self._turned(data[4:])

    def digest(self, data: bytes) -> bytes:
        return sha256(data).digest()

    async def _turned(self, data: bytes) -> bytes:
        await asyncio.sleep(self._chance.choice((0, 0, 0.001, 0.01)))
        if b"given" not in data and self._chance.random() < 0.01:
            raise ConnectionError
        return data[::-1]


@activity("vault.echo")
async def echo(number: int) -> str:
    """Take a moment."""
    await asyncio.sleep(number / 500)
    return f"secret{number}"


@durable("vault.busy")
def busy(given: int) -> Flow[list[str]]:
    """Have several settlements on their way."""
    seen: list[str] = []
    for turn in range(given):
        seen += yield from Parallel(f"p{turn}", *(Compute(f"c{n}", echo, n) for n in range(3)))
        yield from Checkpoint(f"cell{turn}", seen[-1])
        seen.append((yield from ReceiveSignal("go", str)))
    return seen


@pytest.mark.in_ci(4)
@pytest.mark.sampled
@pytest.mark.parametrize(
    "seed", [*range(4), *(pytest.param(n, marks=pytest.mark.long) for n in range(4, 60))]
)
def test_each_step_is_settled_once_and_sealed(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever is lost or late, and whenever the owner dies."""
    chance = Random(seed)
    sealer, ids = Sealer(_Shaky(chance)), [RunId(f"r{n}") for n in range(3)]
    monkeypatch.setattr(Port, "sealer", lambda _self: sealer)

    async def story() -> None:
        apps = [registry(busy, activities={"echo": echo})] * 3
        async with cluster(*apps, seed=seed, loss=0.1, cached_runs_max=1 + seed % 3) as made:
            for run in ids:
                given = pack(await sealer.seal({"given": 3}))
                made.do(StartRun(run, busy.name, Version(1), "m", given, Index(0)))
            assert made.signal("r0", "go", "plain", "x")[:2] == ["refused", "codec_failed"]
            for turn in range(3):
                await asyncio.sleep(chance.random() / 5)
                if turn == 1:
                    made.lose(made.owner("r0"))
                for run in ids:
                    made.do(Pause(run, ""))
                    made.do(Signal(run, "go", f"s{turn}", pack(await sealer.seal(f"given{turn}"))))
                    made.do(Resume(run))
            await made.ended(*ids)
            made.check_same()
            echoes = ["secret0", "secret1", "secret2"]
            result = [each for turn in range(3) for each in (*echoes, f"given{turn}")]
            for run in ids:
                check_history(made, run)
                assert normalize_packed(pack(end(made, run).value)) == sealer.bare(pack(result))
            assert not any(b"secret" in command for _, _, command in made.log)

    virtual.run(story())
