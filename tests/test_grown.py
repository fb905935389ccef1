"""Runtime tests on clusters that have added groups, and the check that no `Unlocated` escapes."""

import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from raftoral import Registry
from raftoral.runtime.base.locating import Unlocated
from tests import virtual
from tests.grown import growing_new_clusters, watching_unlocated
from tests.runtime.virtual_node import virtual_node

SUBSET = (
    "control/test_asks.py",
    "control/test_reused_ids.py",
    "schedules",
    "streams",
    "visibility",
)


def test_only_an_unlocated_that_misses_the_locator_is_reported():
    """Even if it is swallowed. The cluster has grown twice."""

    async def main():
        async with virtual_node(Registry()) as node:
            routing = node.engine.services.routing
            assert routing.locator.counts == (1, 2, 3)
            run_id = next(each for each in "abcdefgh" if routing.locator.known(each) is None)

            async def ask():
                return routing.group_of(run_id)

            with watching_unlocated() as escaped, suppress(Unlocated):
                await ask()
            assert len(escaped) == 1
            with watching_unlocated() as escaped:
                assert await routing.locator.run(ask) > 1
            assert escaped == []

    with growing_new_clusters():
        virtual.run(main())


@pytest.mark.release
@pytest.mark.parametrize("subset", [SUBSET[:2], SUBSET[2:]], ids=["control", "others"])
def test_features_pass_their_own_tests_on_grown_clusters(tmp_path, subset):
    """The subset has those that find runs by id from outside a plain request."""
    options = (
        "-q",
        "-p",
        "tests.grown",
        "-m",
        "not long",
        "-p",
        "no:cacheprovider",
        f"--basetemp={tmp_path}",
    )
    command = [
        sys.executable,
        "-m",
        "pytest",
        *options,
        *(f"tests/runtime/{each}" for each in subset),
    ]
    done = subprocess.run(
        command, cwd=Path(__file__).parents[1], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
