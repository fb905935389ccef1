"""A filter reads only the runs that an index names, and misses none."""

from __future__ import annotations

import asyncio
import socket
import threading
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pytest

from raftoral import (
    BlockingNode,
    CallWorkflow,
    Checkpoint,
    Flow,
    Money,
    Node,
    Registry,
    WorkflowFailed,
    durable,
)
from raftoral.runtime.visibility import listing
from raftoral.runtime.visibility.filters import where_of
from raftoral.security.keys import create_ring
from tests.harness.bench.processes import free_port

VALUES = {
    "int": 7,
    "float": 7.0,
    "cents": Decimal("7.00"),
    "long": Decimal("7." + "0" * 33),
    "tens": Decimal("7E+1"),
    "tenth": -0.1,
    "zero": Decimal("0E-50"),
    "true": True,
    "one": 1,
    "text": "7",
    "money": Money(Decimal("7.500"), "EUR"),
    "time": datetime(2026, 1, 2, 0, 0, 0, 7, tzinfo=UTC),
    "day": "2026-01-02",
    "bad": "bad",
}
SEVENS = {"int", "float", "cents", "long"}
INDEXED = {
    "cells.value == 7": SEVENS,
    "cells.value == 7.0": SEVENS,
    "cells.value == 70": {"tens"},
    "cells.value == -0.1": {"tenth"},
    "cells.value == true": {"true"},
    'cells.value in [1, "7"]': {"one", "text"},
    "cells.value == 7.5EUR": {"money"},
    'id == "int"': {"int"},
    'id in ["int", "no such/run", "", "bad"] or cells.value == 7': SEVENS | {"bad"},
    'status in ["failed", "parked"]': {"bad"},
    'status != "completed"': {"bad"},
    'not (status == "completed" or status == "failed")': set(),
    'error == "Bad"': {"bad"},
    'step == "pay" and status in ["completed", "running"]': set(),
    'workflow in ["other", "third"]': set(),
    "age > 2h": set(),
    "started < 2020-01-01T00:00Z": set(),
    "not age < 100000d": set(),
    'started < "2020-01-01" or started >= "2999-01-01"': set(),
    'age < 1h and cells.value == "7" and workflow == "noted"': {"text"},
}
OTHERS = {
    "cells.value == 0": {"zero"},
    'cells.value == "2026-01-02"': {"time", "day"},
    "cells.value == 2026-01-02T01:00+01:00": {"time"},
    "cells.value != 2026-01-02T00:00Z": set(),
    "cells.value != 2026-01-03T00:00Z": {"time"},
    'id == "int" or events > 1000': {"int"},
    'id == "int" and cells.value != 8': {"int"},
}


@durable(search=("value",))
def noted(value: Any) -> Flow[None]:
    """Can be found by its input."""
    yield from Checkpoint("value", value)
    if value == "bad":
        raise WorkflowFailed("Bad", "as asked for")


@pytest.mark.long
@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_filter_reads_only_the_runs_that_it_finds(tmp_path, monkeypatch, is_encrypted):
    """In whichever form a number is stored, and page by page."""
    create_ring(tmp_path / "keys")
    read, runs_of = set(), listing._runs_of
    monkeypatch.setattr(
        listing, "_runs_of", lambda *args: (read.add(run.id) or run for run in runs_of(*args))
    )

    async def main():
        async with Node(
            Registry(workflows=[noted]),
            data=tmp_path / "data",
            listen=f"127.0.0.1:{free_port()}",
            groups=2,
            encryption=tmp_path / "keys" if is_encrypted else None,
        ) as node:
            for name, value in VALUES.items():
                await node.wait((await node.start(noted, value, id=name)).id)
            everything = await node.list()
            for where, expected in (INDEXED | OTHERS).items():
                read.clear()
                found, after = [], None
                while page := await node.list(where=where, limit=2, after=after):
                    found, after = found + [run.id for run in page], page[-1].id
                assert found == [run.id for run in everything if run.id in expected], where
                assert where in OTHERS or read == expected, where

            at = datetime.fromtimestamp(everything[5].started_at / 1000, UTC).isoformat()
            for sign in ("<", "<=", "==", "!=", ">=", ">"):
                for where in (f'started {sign} "{at}"', f'not started {sign} "{at}"'):
                    expected = [run.id for run in everything if where_of(where).matches(run, 0)]
                    assert [run.id for run in await node.list(where=where)] == expected, where

    asyncio.run(main())


def test_a_filter_has_a_bounded_number_of_alternatives():
    """Multiplied out, this one would have 2**40."""
    text = " and ".join(['(id == "a" or id == "b")'] * 40)
    assert len(where_of(text).alternatives) <= 256


@durable
def family(children: int) -> Flow[None]:
    """Starts children."""
    for number in range(children):
        yield from CallWorkflow(f"child-{number}", noted, number)


def test_a_filter_by_parent_reads_only_the_children(monkeypatch):
    """Other runs, and the children of others, are not examined."""
    examined, current_match = [], listing._Scan.current_match
    monkeypatch.setattr(
        listing._Scan,
        "current_match",
        lambda scan, group, run: examined.append(run.id) or current_match(scan, group, run),
    )

    async def story():
        async with Node(Registry.of(family, noted), data=":memory:", listen="127.0.0.1:0") as node:
            for run_id in "abc":
                await node.run(family, 3, id=run_id)

            async def reads_only_matches():
                examined.clear()
                found = await node.list(where='parent in ["a", "b"]')
                assert sorted(each.parent for each in found) == [*"aaabbb"]
                return len(examined) == 6

            # The groups enable the index at their next ticks.
            while not await reads_only_matches():  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            assert len(await node.list(where="parent == none")) == 3

    asyncio.run(asyncio.wait_for(story(), 60))


def test_a_scan_ends_when_its_caller_leaves(monkeypatch):
    """Nobody would read its response."""
    has_begun, has_ended = threading.Event(), threading.Event()

    async def endless(*_):
        has_begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            has_ended.set()

    monkeypatch.setattr(listing.Listing, "_examine", endless)
    port = free_port()
    with BlockingNode(
        Registry.of(noted),
        data=":memory:",
        listen="127.0.0.1:0",
        http=f"127.0.0.1:{port}",
        trust="all",
    ):
        with socket.create_connection(("127.0.0.1", port)) as caller:
            caller.sendall(b"GET /v1/runs HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert has_begun.wait(60)
        assert has_ended.wait(60)
