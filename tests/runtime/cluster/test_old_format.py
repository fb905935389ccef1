"""Nodes that start on data of format 7 raise it, even if the cluster has lost a disk or gains a node."""

import asyncio

import pytest

from raftoral.formats import WRITTEN
from raftoral.runtime import engine
from raftoral.runtime.cluster import join_handler, manager, registration, releases
from tests.runtime.pods import address
from tests.runtime.remote.rig import Site, app, in_virtual_time


async def store_old_data(site):
    """Start three nodes with format 7, and complete the run ``old``."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(registration, "NEWEST", 7)
        for module in (engine, join_handler, manager, releases):
            patched.setattr(module, "WRITTEN", 7)
        await site.add(0, 1, 2, registry=app())
        await asyncio.sleep(10)
        await site.client.run("series", [], id="old")
        assert (await site.client.status()).format == 7


@pytest.mark.parametrize("change", ["none", "lost disk", "new node"])
@in_virtual_time
async def test_all_nodes_start_together_and_raise_the_format(tmp_path, change):
    """A node without data confirms the format before it has a copy of group 0."""
    async with Site(tmp_path) as site:
        await store_old_data(site)
        await site.stop(2, erase=change == "lost disk")
        await site.stop(0, 1)
        pods = range(4 if change == "new node" else 3)
        for pod in reversed(pods):
            site.start(pod, app(), join=(address(0), address(1)))
        await site.ready(*pods)
        assert (await site.client.status()).format == WRITTEN
        assert (await site.client.show("old")).status == "completed"
        assert await site.client.run("series", []) == []
