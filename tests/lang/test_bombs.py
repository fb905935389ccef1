"""Programs that are built to hurt are refused within two seconds of processor time (of a fast machine) and 256 MB.

Each is tried in a process of its own.
"""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.lang.bombs import COMPILED, RUN


@pytest.fixture(scope="module")
def outcomes(request) -> dict[str, dict[str, object]]:
    """Try the selected bombs once; a child that is killed has died of its limits."""
    selected = [item for item in request.session.items if item.path == request.path]
    names = [item.callspec.params["name"] for item in selected]
    done = subprocess.run(
        [sys.executable, "-m", "tests.lang.bombs", *names],
        capture_output=True,
        text=True,
        check=True,
    )
    found = [json.loads(line) for line in done.stdout.splitlines()]
    return {f"{one['kind']} {one['name']}": one for one in found}


@pytest.mark.in_ci("braces", "constants", "constants of records", "holders of themselves", "name")
@pytest.mark.long
@pytest.mark.xdist_group("bombs")
@pytest.mark.parametrize("name", COMPILED)
def test_a_source_is_answered_within_its_limits(
    name: str, outcomes: dict[str, dict[str, object]]
) -> None:
    """There is a report with its code, or the source is fine; nothing else happens."""
    found = outcomes[f"compiled {name}"]
    assert "codes" in found, found
    codes = found["codes"]
    assert isinstance(codes, list)
    wanted = COMPILED[name][1]
    assert wanted in codes if wanted else codes == [], found


@pytest.mark.release
@pytest.mark.xdist_group("bombs")
@pytest.mark.parametrize("name", RUN)
def test_a_run_ends_within_its_limits(name: str, outcomes: dict[str, dict[str, object]]) -> None:
    """It stops at the bound that it meets: without fuel it is a bug, too large a value is a failure."""
    found = outcomes[f"run {name}"]
    stopped = str(found.get("ended") or found.get("raised"))
    assert stopped.startswith(("WorkflowFailed: FuelExhausted", "RunEnded failed TooLarge")), found
