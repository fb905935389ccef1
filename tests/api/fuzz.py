"""`make fuzz-api`: schemathesis asks a throwaway cluster whatever `/openapi.json` allows, and what it does not."""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from pathlib import Path

from raftoral import Client
from raftoral.api.app import ENDPOINTS
from raftoral.security.tokens import SCOPES
from tests.harness.bench.processes import Cluster

SECONDS = 180
CHECKS = "not_a_server_error,response_schema_conformance,content_type_conformance"
# A node that is removed, or a token that is revoked, would end the test. So these get names that do not exist.
CONFIG = """
[[operations]]
include-operation-id = "remove_node"
parameters = { node = "99" }
[[operations]]
include-operation-id = "revoke_token"
parameters = { id = "none" }
"""


def main() -> int:
    """Run seed after seed, from 1, until the time is over; return the exit code."""
    with tempfile.TemporaryDirectory() as folder, Cluster(Path(folder)) as cluster:
        url = cluster.members[1].url
        with Client(url) as client:
            token = client.create_token(SCOPES)
            client.start("bench.doze", "1h", id="0")
            client.run("bench.ten", 1, id="00")
        Path(folder, "schemathesis.toml").write_text(CONFIG)
        command = [sys.executable, "-m", "schemathesis.cli", "run", f"{url}/openapi.json"]
        command += [
            "--checks",
            CHECKS,
            "--header",
            f"Authorization: Bearer {token}",
            "--max-examples",
            "25",
        ]
        command += [
            "--phases",
            "coverage,fuzzing",
            "--request-timeout",
            "70",
            "--suppress-health-check",
            "all",
        ]
        command += [f"--exclude-operation-id={each.name}" for each in ENDPOINTS if each.stream]
        until, seed, code = time.monotonic() + SECONDS, 0, 0
        while not code and time.monotonic() < until:
            seed += 1
            code = subprocess.call([*command, "--seed", str(seed)], cwd=folder)
        for member in cluster.members:
            for line in member.log.read_text().splitlines():
                # A workflow may raise on a wild input. That is its own bug, which is logged.
                if "Traceback" in line and " is parked: " not in line:
                    print(line)
                    code = 1
        return code


if __name__ == "__main__":
    sys.exit(main())
