"""A folder without `__init__.py` does not change which code belongs to a workflow."""

import importlib
import sys
from pathlib import Path

import pytest

from raftoral import Registry
from raftoral.errors import DefinitionRefused
from raftoral.lint.check import check_paths
from raftoral.registry.definition import describe_changes, python_definition

FLOW = """
from raftoral import Now, durable
{imports}

@durable
def crossing():
    yield from Now()
    return {call}()
"""
ALLOWED = "from ..fares import fare  # raftoral: allow RPY14 because it is ours"


@pytest.fixture
def load(tmp_path_factory, monkeypatch):
    """Return a function that writes the package `ferry` into a new folder, and imports its workflow."""

    def forget():
        for name in [each for each in sys.modules if each.startswith("ferry")]:
            del sys.modules[name]

    def load(imports, helper="fares", call="fare", *, body="return 4", has_init=False):
        root = tmp_path_factory.mktemp("image")
        (root / "ferry/flows").mkdir(parents=True)
        for folder in ("ferry", "ferry/flows") if has_init else ("ferry",):
            (root / folder / "__init__.py").touch()
        (root / f"ferry/{helper}.py").write_text(f"import time\ndef fare():\n    {body}\n")
        (root / "ferry/flows/day.py").write_text(FLOW.format(imports=imports, call=call))
        forget()
        monkeypatch.syspath_prepend(root)
        workflow = importlib.import_module("ferry.flows.day").crossing
        Registry(workflows=[workflow])
        return workflow

    yield load
    forget()


@pytest.mark.sampled
@pytest.mark.parametrize(
    "code",
    [
        ("from ..fares import fare",),
        ("from ..fares import *",),
        ("from ferry.fares import fare",),
        ("from .. import fares", "fares", "fares.fare"),
        ("from .. import fare", "__init__"),
        ("from .. import *", "__init__"),
        ("from .calendar import fare", "flows/calendar"),
        ("from .queue import fare", "flows/queue"),
    ],
)
def test_a_helper_is_part_of_the_version(load, code):
    """Even if its module has the name of one in the standard library."""
    deployed = python_definition(load(*code))
    assert deployed.meaning_hash == python_definition(load(*code, has_init=True)).meaning_hash
    assert ".fare`" in describe_changes(deployed, python_definition(load(*code, body="return 5")))


def test_a_helper_is_linted_although_its_import_is_allowed(load):
    """It is part of the project."""
    with pytest.raises(DefinitionRefused, match="RPY10"):
        load(ALLOWED, body="return time.time()")
    assert check_paths([Path(sys.modules["ferry.flows.day"].__file__)]).has_errors
