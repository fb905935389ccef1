"""The types that applications use come back as they were, wherever a workflow meets them."""

# Annotations are evaluated here: the workflows are made for one type after the other.
import asyncio
import json
import re
from typing import Any

import httpx
import pytest

from raftoral import (
    AsyncClient,
    Node,
    Registry,
    register_type,
)
from raftoral.api.app import ENDPOINTS
from raftoral.api.openapi import build_document
from raftoral.registry.definition import python_definition
from raftoral.registry.schemas import schemas_of
from raftoral.testing import Request, Signal, run
from tests.harness.bench.processes import free_port
from tests.values.samples import (
    EVERYTHING,
    KINDS,
    REGISTRY,
    Vector,
    carrying,
    holder,
)

register_type(Vector, list[int], lambda vector: [*vector.parts], lambda parts: Vector(*parts))

pytestmark = pytest.mark.long


def same(one: object, other: object) -> bool:
    """Return whether two values are equal and of one type."""
    return one == other and type(one) is type(other)


@pytest.mark.parametrize("name", KINDS)
def test_a_type_comes_back_as_it_was(name: str) -> None:
    """As input, argument, result, cell, signal and update; also in a list, a map, a dataclass, or None."""
    kind, value = KINDS[name]
    held = holder(kind)
    for each, given in ((kind, value), (held, held(value, [value], value, {"a": value}))):
        sent: Any = {"signals": [Signal("told", given)], "updates": [Request("asked", given)]}
        found = run(carrying(each), given, real=True, registry=REGISTRY, **sent).result
        assert len(found) == 5
        assert all(same(one, given) for one in found), found


def test_each_workflow_has_its_schema_in_openapi() -> None:
    """Input, result, signals and updates are described by their types, and every reference leads somewhere."""
    workflow = carrying(holder(EVERYTHING))
    REGISTRY.add_workflow(workflow)
    schemas = schemas_of(python_definition(workflow), REGISTRY)
    page = build_document(ENDPOINTS, [schemas])
    held = page["components"]["schemas"]
    assert set(re.findall(r"#/components/schemas/([^\"]+)", json.dumps(page))) <= held.keys()
    one = {"$ref": "#/components/schemas/carry.Holder"}
    assert schemas.input == {"type": "object", "properties": {"value": one}, "required": ["value"]}
    assert (schemas.signals, schemas.updates) == ({"told": one}, {"asked": one})
    assert schemas.result == {"type": "array", "items": one}
    assert held["carry.Holder"]["required"] == ["one", "many", "maybe", "named"]
    assert all(held["carry.Everything"]["properties"].values())


@pytest.mark.processes
def test_they_come_back_on_another_node_and_through_a_client() -> None:
    """One dataclass with all of them is started, signalled and read where the run is not owned."""
    value = EVERYTHING(*(value for _, value in KINDS.values()))
    carry = carrying(EVERYTHING)

    async def main() -> list[Any]:
        registry = Registry(workflows=[carry])
        address = f"127.0.0.1:{free_port()}"
        async with (
            Node(
                registry, data=":memory:", listen=address, http="127.0.0.1:0", trust="user"
            ) as node,
            Node(registry, listen=f"127.0.0.1:{free_port()}", join=[address]) as other,
            AsyncClient(node.url) as client,
        ):
            started = await other.start(carry, value, id="a")
            joined = await client.start(carry, value=value, id="a")
            await client.signal("a", "told", value)
            await other.update("a", "asked", value, timeout=30)
            page = await asyncio.to_thread(httpx.get, f"{node.url}/openapi.json", timeout=60)
            assert "carry.Everything" in page.json()["components"]["schemas"]
            return [*await started.result(30), *await joined.result(30)]

    found = asyncio.run(main())
    assert len(found) == 10
    assert all(same(one, value) for one in found)
