"""The quick set and the long set."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
TESTS = """
import pytest

def test_new(): ...

@pytest.mark.long
def test_slow(): ...

@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["postgres-async", "sqlite", "memory"])
def test_kinds(kind): ...

def test_server(mariadb): ...
"""


@pytest.mark.long
def test_the_two_targets_run_each_test_once(tmp_path):
    """A test without a marker is quick, unless it needs a database server."""
    file = tmp_path / "test_sample.py"
    file.write_text(TESTS)
    collect = [
        sys.executable,
        "-m",
        "pytest",
        "-p",
        "tests.selection",
        "--collect-only",
        "-q",
        file,
    ]
    quick, long = (
        re.findall(
            r"::test_(.*)", subprocess.check_output([*collect, "-m", marks], cwd=ROOT, text=True)
        )
        for marks in re.findall(r'\$\(TEST\) -m "?([\w ]+)', (ROOT / "Makefile").read_text())
    )
    assert quick == ["new", "kinds[sqlite]"]
    assert long == ["slow", "kinds[postgres-async]", "kinds[memory]", "server"]
