"""Nodes know which `.rwf` versions still call a workflow, in virtual time."""

import asyncio
import logging
from pathlib import Path

import pytest

from raftoral import Flow, Now, Registry, durable
from raftoral.advice import slips
from raftoral.errors import CorruptionError
from raftoral.registry.definition import Definition
from tests.runtime.definitions.editing import SECOND, Hotel
from tests.runtime.virtual_node import compiled
from tests.virtual import run

pytestmark = pytest.mark.long

TRIP = """
workflow stay version %d (guest: string) -> int
workflow trip version %d () { signal go() await go call stay("ann") }
"""
TOUR = "workflow trip version 1 ()\nworkflow tour version 1 () { call trip() }"
ADVICE = "you can write since=2"


async def _live(node):
    await node.start_run("trip", id="r", version=1)


async def _scheduled(node):
    await node.put_schedule("s", "trip", when="every 24h", version=1)


async def _called(node):
    await node.deploy(TOUR)


async def _amended(node):
    await _live(node)
    await node.amend(compiled(TRIP % (2, 1))[0], (await node.definition("trip", 1)).meaning_hash)


@pytest.mark.parametrize("use", [None, _live, _scheduled, _called, _amended])
def test_no_since_is_advised_that_a_caller_needs(tmp_path, caplog, use):
    """Version 1 of the caller has no share. Code that raises `since` anyway starts, with a warning."""
    caplog.set_level(logging.INFO, "raftoral")

    async def main():
        async with Hotel(tmp_path) as hotel:
            await hotel.open(runs={})
            await hotel.node().deploy(TRIP % (1, 1))
            assert await hotel.restart(hotel.code(SECOND)) == ""
            await asyncio.sleep(3)
            await hotel.node().deploy(TRIP % (2, 2))
            if use:
                await use(hotel.node())
            report = await hotel.check(hotel.code(SECOND))
            assert (ADVICE in "".join(report.notes), report.warnings) == (not use, [])
            assert ADVICE not in caplog.text
            assert await hotel.restart(hotel.code(SECOND, {"since=1": "since=2"})) == ""

    run(main())
    runs = "1 live run" if use is _live else "0 live runs"
    warning = f"trip version 1 ({runs}) calls stay version 1, but this code does not serve"
    assert caplog.text.count(warning) == (use not in (None, _amended))


@durable("stay")
def fixed_stay(name: str) -> Flow[int]:
    """Take another parameter than the contract has."""
    yield from Now()
    return len(name)


@durable
def other() -> Flow[None]:
    """Stand for the rest of an application."""
    yield from Now()


def test_the_node_with_the_code_compares_a_call(tmp_path, caplog):
    """It does so for a peer, and when it brings the code. Once no node has the code, that is reported."""

    async def main():
        async with Hotel(tmp_path) as hotel:
            await hotel.add(0, 1, registry=Registry(workflows=[other]))
            await hotel.node().deploy(TRIP % (1, 1))
            assert "calls stay version 1, but the cluster has no such workflow" in caplog.text
            await hotel.add(2, registry=Registry(workflows=[other, fixed_stay]))
            await asyncio.sleep(3)
            assert (
                "trip version 1 (0 live runs) calls stay version 1, but it passes (guest)"
                in caplog.text
            )
            (warning,) = await hotel.node(0).check_calls(compiled(TRIP % (1, 2)))
            assert (warning.target, "it passes (guest)" in warning.message) == ("stay@1", True)
            await hotel.node().set_version("stay", 1, "active")
            await hotel.restart(Registry(workflows=[other]), pod=2)
            await asyncio.sleep(3)
            assert "calls stay version 1, but no node has its code" in caplog.text

    run(main())


def test_a_deploy_does_not_wait_for_a_group_that_cannot_count(tmp_path, caplog, monkeypatch):
    """It says that callers are not checked. A damaged definition gets a typed error."""

    async def main():
        async with Hotel(tmp_path) as hotel:
            await hotel.open(runs={})
            node = hotel.node()
            await node.deploy(TRIP % (1, 1))
            monkeypatch.setattr(node.engine.services.counts, "count", lambda *_: asyncio.sleep(600))
            async with asyncio.timeout(5):
                assert (await node.deploy(TRIP % (1, 2)))[0].new
            assert "not all calls are checked" in caplog.text
            with pytest.raises(CorruptionError):
                await node.check_calls([Definition("w", 1, "rwf", "", "", "", b"\x90")])

    run(main())


def test_a_development_node_reports_only_what_is_wrong_after_all_files(tmp_path):
    """The caller's file comes before that of its child."""
    from raftoral import Node
    from raftoral.cli.serve.reloading import _deploy

    (tmp_path / "a.rwf").write_text(TOUR)
    (tmp_path / "b.rwf").write_text(TRIP % (1, 1))

    async def main():
        async with Node(Registry(), data=":memory:", listen="127.0.0.1:0", groups=1) as node:
            await _deploy(node, [Path()], tmp_path)

    with slips.capture() as warnings:
        asyncio.run(main())
    assert {each.message.partition(", but")[0] for each in warnings} == {
        "trip version 1 calls stay version 1"
    }
