"""The peer methods are a permanent protocol: a node calls them on nodes of every earlier release."""

import asyncio
from pathlib import Path

from raftoral import Node

LISTED = Path(__file__).with_name("peer_methods.txt")


def test_each_peer_method_is_listed_and_is_as_encrypted_as_in_its_first_release():
    """Both sides decide that from their own code. List a new method under the next release."""

    async def served():
        async with Node(groups=1) as node:
            encrypted = node._engine.services.routing._private
            methods = node._engine.transport.rpc._methods
            return {f"{name} {'encrypted' if name in encrypted else 'plain'}" for name in methods}

    lines = LISTED.read_text().splitlines()
    assert asyncio.run(served()) == {line for line in lines if line[:1].isalpha()}
