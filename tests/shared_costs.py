"""Cuts the costs that all tests share: garbage collection, compiling test modules, and parsing them for the lint."""

import fcntl
import gc
import re
from functools import lru_cache
from pathlib import Path
from unittest.mock import patch

import pytest

TESTS = Path(__file__).parent
LONG_MODULE = re.compile(rb"^pytestmark = .*\bpytest\.mark\.(long|release)\b", re.MULTILINE)


def pytest_load_initial_conftests():
    """Nearly all that imports and collection create stays alive."""
    gc.set_threshold(0)


def pytest_ignore_collect(collection_path, config):
    """Spare the quick set the import of the modules that have only long tests."""
    is_candidate = config.option.markexpr == "not long" and collection_path.match("test_*.py")
    if is_candidate and LONG_MODULE.search(collection_path.read_bytes()):
        return True
    return None


def pytest_collection_finish():
    """Exclude the modules and the collected tests from full collections, which would stall the nodes of a test."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """In a new clone, let one worker compile each module, and the others read its result."""
    if not isinstance(collector, pytest.Module) or not hasattr(collector.config, "workerinput"):
        return (yield)
    with collector.path.open() as file:
        if not any(collector.path.parent.glob(f"__pycache__/{collector.path.stem}.*.pyc")):
            fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


@pytest.fixture(autouse=True, scope="session")
def _parsed_test_modules():
    """Each registry parses the files of its workflows, but those in this folder never change."""
    from raftoral.lint import modules

    read = modules.read_module
    cached = lru_cache(maxsize=16)(read)

    def read_module(path, name):
        if not path.is_relative_to(TESTS):
            return read(path, name)
        module = cached(path, name)
        for allow in module.allows.by_line.values():
            allow.used.clear()  # The lint changes nothing else in a module.
        return module

    with patch.object(modules, "read_module", read_module):
        yield
