"""The tests of activities, parts, streams and transactions pass with their steps on a worker."""

import re
import subprocess
import sys

import pytest

pytestmark = pytest.mark.long

ACTIVITIES = [
    "tests/agents/test_concurrent_parts.py::test_a_part_beside_a_failure_is_paid_for_once",
    "tests/agents/test_concurrent_parts.py::test_the_wait_is_bounded_and_keeps_the_error",
    "tests/runtime/streams",
    "tests/runtime/test_value_limits.py::test_an_unexpected_error_parks_its_run_and_spares_the_batch",
    "tests/runtime/test_remembering.py",
    "tests/runtime/test_ending_attempts.py",
    "tests/runtime/execution/test_attempt_outcomes.py",
    "tests/runtime/execution/test_contexts.py",
    "tests/runtime/execution/test_interruptions.py",
    "tests/runtime/execution/test_pending.py",
    "tests/runtime/execution/test_stopped_attempts.py",
    "tests/runtime/execution/test_workers.py",
]
TRANSACTIONS = [
    "tests/frameworks/test_sqlalchemy.py",
    "tests/frameworks/test_fences.py",
    "-k=postgres and not async or is_barred_until or waiting_for_a_lock",
]
OTHER_TRANSACTIONS = [
    "tests/frameworks/test_boundaries.py",
    "tests/frameworks/test_fences.py",
    "tests/frameworks/test_restores.py::test_the_timers_of_a_restored_run_wait_for_the_outbox",
    "tests/frameworks/test_sqlalchemy.py",
    "-k=not (postgres or mariadb)",
    "--one-case",
]


@pytest.mark.release
@pytest.mark.parametrize(
    ("selection", "least"),
    [(ACTIVITIES, 110), (TRANSACTIONS, 15), (OTHER_TRANSACTIONS, 18)],
    ids=["activities", "transactions", "other transactions"],
)
def test_existing_tests_pass_through_a_worker(request, tmp_path, selection, least):
    """At ``least`` so many of them have run a step there."""
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        "tests.through_worker",
        f"--basetemp={tmp_path}",
    ]
    done = subprocess.run(
        [*command, *selection], cwd=request.config.rootpath, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    if "PostgreSQL is not installed" in done.stdout:
        pytest.skip("PostgreSQL is not installed")
    assert int(re.search(r"(\d+) tests ran steps on a worker", done.stdout)[1]) >= least, (
        done.stdout
    )
