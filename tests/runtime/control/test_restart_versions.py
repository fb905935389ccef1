"""The version and the input of a generation whose message with start has waited across a change of versions."""

import asyncio

import pytest

from raftoral import ReceiveSignal, Registry, RunRef, Sleep, durable
from raftoral.replay import history as h
from raftoral.security.keys import create_ring
from tests import virtual
from tests.runtime.virtual_node import virtual_node


def source(version, parameters):
    """Return a workflow that takes one signal, and returns its version ten seconds later."""
    return f"""
        workflow ship version {version} ({parameters}) -> int {{
          signal go()
          await go
          sleep 10s
          return {version}
        }}"""


@durable("bill")
def bill_1(amount: int, fee: int = 1, rate: int = 1):
    """Return its arguments ten seconds after a signal."""
    yield from ReceiveSignal("go")
    yield from Sleep("10s")
    return [amount, fee, rate]


@durable("bill", version=2, since=2)
def bill_2(amount: int, fee: int = 2, rate: int = 2, tax: int = 2):
    """The same, with other defaults and one more parameter."""
    yield from ReceiveSignal("go")
    yield from Sleep("10s")
    return [amount, fee, rate, tax]


@durable
def sender():
    """Send a signal with start."""
    yield from RunRef("r").signal("go", start="bill", input=[7, 1])


@pytest.mark.long
@pytest.mark.parametrize(
    ("state", "first", "given", "expected", "is_encrypted"),
    [
        ("retiring", "", {}, (1, {}), False),
        ("retiring", "size: int = 1", {}, (1, {"size": 1}), True),
        ("retiring", "size: int = 1", [2], (1, {"size": 2}), False),
        ("retiring", "size: int", {}, (1, {"size": 2}), False),
        ("retiring", "", {"size": 2}, (2, {"size": 2}), False),
        ("removed", "", {}, (1, {}), False),
        ("removed", "", {}, (1, {}), True),
        ("removed", "", {"size": 2}, None, False),
    ],
)
def test_a_restart_follows_a_rollback(state, first, given, expected, is_encrypted, tmp_path):
    """Only an argument that the sender has passed keeps it on the later version, or parks it."""
    create_ring(keys := tmp_path / "keys")
    encryption = str(keys) if is_encrypted else None

    async def main():
        async with virtual_node(Registry(), encryption=encryption) as node, asyncio.timeout(99):
            await node.deploy(source(1, first))
            await node.signal("r", "go", {}, start="ship", input=[0] if first else [])
            await node.deploy(source(2, "size: int = 2"))
            await node.signal("r", "go", {}, start="ship", input=given)
            for each in dict.fromkeys(["retiring", state]):
                await node.set_version("ship", 2, each)
            if expected is None:
                assert "is not deployed" in (await node.reaches("r", "parked", 30)).reason
                return
            view = await node.wait("r")
            started = h.decode((await node.history("r")).events[0])
            assert (view.generation, view.result, started.input) == (1, *expected)

    virtual.run(main())


def with_records(version, field, case):
    """Return a `source` whose input has a record and an enum inside a list and a map."""
    return f"""
        enum Wrap {{ Foil{case} }}
        record Box {{ size: int = {version}, wrap: Wrap?{field} }}
        {source(version, "boxes: map<string, list<Box>>?")}"""


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("box", "version", "expected", "is_encrypted"),
    [
        ({"wrap": "Foil"}, 1, {"size": 1, "wrap": "Foil"}, True),
        ({"size": 2, "wrap": ["Foil", {}]}, 1, {"size": 2, "wrap": "Foil"}, False),
        ({"label": None}, 2, {"size": 2, "wrap": None, "label": None}, False),
    ],
)
def test_omitted_fields_follow_a_rollback_too(box, version, expected, is_encrypted, tmp_path):
    """A field that the sender has passed stays, even if it equals its default."""
    create_ring(keys := tmp_path / "keys")
    encryption = str(keys) if is_encrypted else None

    async def main():
        async with virtual_node(Registry(), encryption=encryption) as node, asyncio.timeout(99):
            await node.deploy(with_records(1, "", ""))
            await node.signal("r", "go", {}, start="ship")
            await node.deploy(with_records(2, ", label: string?", "(layers: int = 2)"))
            await node.signal("r", "go", {}, start="ship", input=[{"z": [{}, box], "a": []}])
            await node.set_version("ship", 2, "retiring")
            assert (await node.wait("r")).result == version
            first, second = h.decode((await node.history("r")).events[0]).input["boxes"]["z"]
            assert (first["size"], second) == (version, expected)

    virtual.run(main())


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("by_run", "is_rollback", "expected"),
    [(False, False, [7, 1, 2, 2]), (True, False, [7, 1, 2, 2]), (False, True, [7, 1, 1])],
)
def test_a_restart_takes_the_defaults_of_its_version(by_run, is_rollback, expected):
    """An argument that merely equals the earlier default is kept."""

    async def main():
        registry = Registry(workflows=[bill_1, bill_2, sender])
        async with virtual_node(registry) as node, asyncio.timeout(99):
            await node.signal("r", "go", start=bill_1.at(1), input=[0])
            if not is_rollback:
                await node.set_version("bill", 2, "retiring")
            if by_run:
                await node.start_run(sender, id="s")
                await node.wait("s")
            else:
                await node.signal("r", "go", start="bill", input=[7, 1])
            await node.set_version("bill", 2, "retiring" if is_rollback else "active")
            assert (await node.wait("r")).result == expected

    virtual.run(main())
