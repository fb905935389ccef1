"""`pytest -p tests.grown` runs tests on clusters that have added groups, and fails those in which `Unlocated` escapes.

A cluster that a test founds in this process starts with one group. It grows to two, and then to the number that the
test asks for, or to three in place of one. Clusters of an earlier format do not grow. Modules that add groups
themselves are skipped, and so are the quick tests in `grown_skips.txt`.
"""

import asyncio
import traceback
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from raftoral.ids import MANAGEMENT
from raftoral.machines.commands import AddGroups
from raftoral.runtime.base.locating import Unlocated
from raftoral.runtime.cluster import joining, registration
from raftoral.runtime.config import GROUPS
from raftoral.runtime.engine import EXECUTORS_EVERY_S, Engine

CATCHERS = ("Locator.run", "Handlers.call")
"""The functions that locate the ids and repeat the work."""


@contextmanager
def watching_unlocated():
    """Yield a list that gets, at the end, the traceback of each `Unlocated` that did not stop in one of `CATCHERS`.

    That includes those that a handler has swallowed, or that have ended a background task.
    """
    raised, escaped, init = [], [], Unlocated.__init__

    def record(error, *run_ids):
        init(error, *run_ids)
        raised.append(error)

    with patch.object(Unlocated, "__init__", record):
        yield escaped
    for error in raised:
        if error.__traceback__.tb_frame.f_code.co_qualname not in CATCHERS:
            escaped.append("".join(traceback.format_exception(error)))


@contextmanager
def growing_new_clusters():
    """Make each founder grow its cluster before its start returns."""
    bootstrap, register, founded = joining.bootstrap_cluster, Engine._register, set()

    def with_one_group(store, config):
        membership = bootstrap(store, replace(config, groups=1))
        founded.add(membership.identity)
        return membership

    async def register_and_grow(engine, identity):
        if identity in founded:
            founded.remove(identity)
            config, services = engine.config, engine.services
            await registration.register_node(engine.host, identity, replace(config, groups=1), 1)
            clock = asyncio.get_running_loop().time
            started = clock()
            await services.routing.propose(MANAGEMENT, AddGroups(2).encode())
            await services.growth.grow(3 if config.groups == 1 else config.groups or GROUPS)
            # Tests in virtual time may depend on the phase of the node's ticks.
            await asyncio.sleep((started - clock()) % EXECUTORS_EVERY_S)
        await register(engine, identity)

    with (
        patch.object(joining, "bootstrap_cluster", with_one_group),
        patch.object(Engine, "_register", register_and_grow),
    ):
        yield


def pytest_collection_modifyitems(items):
    """Skip the tests that need the groups they ask for."""
    listed = Path(__file__).with_name("grown_skips.txt").read_text(encoding="utf-8").splitlines()
    growing = {
        path for path in {each.path for each in items} if b"grow_groups" in path.read_bytes()
    }
    for item in items:
        if item.path in growing or item.nodeid.partition("[")[0] in listed:
            item.add_marker(pytest.mark.skip("it depends on the number of groups"))


@pytest.fixture(autouse=True, scope="session")
def _grown_clusters():
    with growing_new_clusters():
        yield


@pytest.fixture(autouse=True)
def _nothing_escapes():
    with watching_unlocated() as escaped:
        yield
    assert not escaped, f"Unlocated has escaped:\n{escaped[0]}"
