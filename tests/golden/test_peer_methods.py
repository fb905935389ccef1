"""The peer methods are a protocol between releases: nodes of the last release call them too."""

import asyncio
import re
from pathlib import Path

import raftoral
from raftoral import Node

LISTED = Path(__file__).with_name("peer_methods.txt")


def test_each_peer_method_is_listed_and_is_as_encrypted_as_in_its_first_release():
    """Both sides decide that from their own code. List a new method under the next release."""

    async def served():
        async with Node(data=":memory:", groups=1) as node:
            encrypted = node._engine.services.routing._private
            methods = node._engine.transport.rpc._methods
            return {f"{name} {'encrypted' if name in encrypted else 'plain'}" for name in methods}

    lines = LISTED.read_text().splitlines()
    assert asyncio.run(served()) == {line for line in lines if line[:1].isalpha()}


BY_NAME = {
    "runtime/base/peer_methods.py": "it implements the typed calls",
    "groups/round_trips.py": "it lies below the layer of `Routing`",
    "runtime/cluster/seeds.py": "it calls an address, before the node has a cluster",
    "runtime/cluster/joining.py": "the same",
    "runtime/cluster/join_handler.py": "it probes an address, where another cluster may listen",
    "runtime/cluster/names.py": "its released request is no list of arguments",
}
"""The modules that call a peer method by its name, and why."""


def test_each_other_call_goes_through_a_typed_object():
    """Mypy cannot check a call by a name and a list."""
    root = Path(raftoral.__file__).parent
    files = [each for layer in ("runtime", "groups") for each in (root / layer).rglob("*.py")]
    by_name = re.compile(r"(routing|transport)\.call(_group|_any|_all|_with_code)?\b(?!`)")
    found = {
        each.relative_to(root).as_posix() for each in files if by_name.search(each.read_text())
    }
    assert found - {"runtime/base/routing.py"} == BY_NAME.keys()
