"""The three sets of tests, and the check of skips."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests import selection

pytestmark = pytest.mark.long

TESTS = """
import pytest

@pytest.mark.sampled
@pytest.mark.in_ci(2)
@pytest.mark.parametrize("seed", range(3))
def test_seeds(seed): pass

@pytest.mark.in_ci("b")
@pytest.mark.parametrize("name", "ab")
def test_names(name): pass

def test_skipped(): pytest.skip("this clone lacks the full history")
"""


def pytest_in(folder, *options):
    """Run the tests above, and return the process."""
    (folder / "test_them.py").write_text(TESTS)
    environment = {"PYTHONPATH": str(Path(selection.__file__).parents[1])}
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    command = [sys.executable, "-m", "pytest", "-p", "tests.selection", "-W", "ignore", *options]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)


@pytest.mark.parametrize(
    ("chosen", "names"),
    [
        ("not long", "test_seeds[0] test_names[b] test_skipped"),
        ("long and not release", "test_seeds[1]"),
        ("release", "test_seeds[2] test_names[a]"),
    ],
)
def test_each_case_is_in_one_set(tmp_path, chosen, names):
    """The markers of a test decide."""
    lines = pytest_in(tmp_path, "--collect-only", "-q", "-m", chosen).stdout.splitlines()
    assert [line.partition("::")[2] for line in lines if "::" in line] == names.split()


def test_a_skip_that_is_not_listed_fails(tmp_path):
    """It does so only with the option."""
    assert pytest_in(tmp_path).returncode == 0
    done = pytest_in(tmp_path, "--only-listed-skips")
    assert (done.returncode, "UNLISTED SKIP test_them.py::test_skipped" in done.stdout) == (1, True)


SLIPS = """
import pytest
from raftoral.advice.slips import warn

@pytest.mark.warns("wanted")
def test_drawn(): warn("a wanted one")

@pytest.mark.warns("wanted")
def test_missing(): pass

@pytest.mark.warns("allowed")
def test_others(): warn("allowed"), warn("a surprise")
"""


def test_an_expected_warning_is_asserted_and_not_shown(tmp_path):
    """Other warnings stay in the summary."""
    (tmp_path / "test_slips.py").write_text(SLIPS)
    plugins = ("-p", "raftoral", "-p", "tests.expected_slips")
    output = pytest_in(tmp_path, *plugins, "test_slips.py").stdout
    assert "FAILED test_slips.py::test_missing" in output
    assert "1 failed, 2 passed, 1 warning" in output
    assert "raftoral: a surprise" in output
