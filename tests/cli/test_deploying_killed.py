"""The leader of group 0 is killed while three files are deployed: all of them are there, or none, and it is known."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from random import Random
from typing import TYPE_CHECKING

import pytest

from tests.harness.bench.processes import Cluster

if TYPE_CHECKING:
    from pathlib import Path

    from tests.harness.bench.processes import Member

pytestmark = [pytest.mark.processes, pytest.mark.long]

KILLS = int(os.environ.get("RAFTORAL_KILLS", "8"))
NAMES = ("a", "b", "c")


def versions(cluster: Cluster, member: Member) -> dict[str, int]:
    """Return the newest version of each workflow that a node knows."""
    found = cluster.get(member, "/v1/definitions")["definitions"]
    return {each["name"]: each["version"] for each in found if each["name"] in NAMES}


@pytest.mark.release
def test_all_or_nothing_is_deployed_when_the_leader_dies(tmp_path: Path) -> None:
    """The command asks another node for the outcome, and tells the truth about it."""
    chance, outcomes = Random(7), []
    files = [tmp_path / f"{name}.rwf" for name in NAMES]
    with Cluster(tmp_path) as cluster:
        deployed, took = 0, 1.0
        for version in range(1, KILLS + 2):
            for name, file in zip(NAMES, files, strict=True):
                text = f'workflow {name} version {version} () -> string {{ return "{version}" }}'
                file.write_text(text)
            groups = cluster.get(cluster.members[0], "/v1/status")["groups"]
            leader = cluster.members[groups[0]["leader"] - 1]
            others = [each for each in cluster.members if each is not leader]
            asked = leader if version % 3 == 0 else chance.choice(others)
            command = [sys.executable, "-m", "raftoral", "deploy", *map(str, files)]
            began = time.monotonic()
            process = subprocess.Popen(
                [*command, "--node", asked.url], stdout=subprocess.PIPE, stderr=subprocess.STDOUT
            )
            if version > 1:
                time.sleep(
                    took * chance.uniform(0.5, 1.0)
                )  # Most of it is the start of the command.
                leader.kill()
            output = process.communicate(timeout=60)[0].decode()
            if version == 1:
                took = time.monotonic() - began
            if process.returncode == 0:
                deployed = version
                assert output.count(f"version {version} deployed") == len(NAMES), output
            else:
                # The node that it asked first was gone before the command knew of others.
                assert process.returncode == 5, output
                assert asked is leader, output
            outcomes.append(process.returncode)
            if version > 1:
                leader.start()
                leader.wait_ready(cluster.client)
                cluster.wait_full()
            wanted = dict.fromkeys(NAMES, deployed) if deployed else {}
            for member in (*others, leader):
                until = time.monotonic() + 10
                while (found := versions(cluster, member)) != wanted:
                    assert time.monotonic() < until, (member.number, found, wanted, output)
                    time.sleep(0.05)
    assert outcomes.count(0) > KILLS // 2, outcomes
