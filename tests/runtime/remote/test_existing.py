"""The tests of activities, parts, streams and transactions pass with their steps on a worker."""

import re
import subprocess
import sys

import pytest

pytestmark = pytest.mark.long

ACTIVITIES = [
    "tests/runtime/streams/test_features.py",
    "tests/runtime/test_remembering.py",
    "tests/runtime/test_ending_attempts.py",
    "tests/runtime/execution/test_attempt_outcomes.py",
    "tests/runtime/execution/test_contexts.py",
    "tests/runtime/execution/test_interruptions.py",
    "-m=not long",
]
TRANSACTIONS = [
    "tests/frameworks/test_sqlalchemy.py",
    "tests/frameworks/test_fences.py",
    "-k=postgres and not async or is_barred_until or waiting_for_a_lock",
]


@pytest.mark.parametrize(
    ("selection", "least"),
    [(ACTIVITIES, 60), (TRANSACTIONS, 15)],
    ids=["activities", "transactions"],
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
