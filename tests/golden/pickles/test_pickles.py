"""Modules may move, but an application's pickles and its settings for logging name them."""

import json
import pickle
import subprocess
import sys
from decimal import Decimal
from pathlib import Path

import pytest

from raftoral import Money
from raftoral.types import Page, RunView, WorkersView
from tests.golden import public
from tests.golden.pickles.record import FOLDER

ROOT = Path(__file__).parents[3]
each_record = pytest.mark.parametrize("file", sorted(FOLDER.glob("*.json")), ids=lambda f: f.stem)


@each_record
def test_a_pickle_of_each_public_class_loads(file):
    """It gives the class that the public name has today or, if that name is gone, another public class."""
    classes = json.loads(file.read_text())["classes"]
    assert len(classes) > 130
    # It held connections, so no instance could be pickled.
    classes.pop("raftoral.client.http:Client", None)
    for path, data in classes.items():
        loaded = pickle.loads(data.encode())
        names = (path, f"raftoral:{loaded.__name__}", f"raftoral.types:{loaded.__name__}")
        assert loaded is next(filter(None, map(public.found, names))), path


@each_record
def test_a_pickle_loads_before_anything_is_imported(file):
    """That is how a cache meets it."""
    view = json.loads(file.read_text())["views"]["show"]
    code = f"import pickle; print(pickle.loads(bytes.fromhex({view!r})).id)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "r-1\n"


@each_record
def test_pickled_views_load_with_their_values(file):
    """A result keeps its type tags, whose classes are not public."""
    stored = json.loads(file.read_text())["views"]
    views = {name: pickle.loads(bytes.fromhex(data)) for name, data in stored.items()}
    assert [type(views[name]) for name in ("show", "list", "workers")] == [
        RunView,
        Page,
        WorkersView,
    ]
    assert views["show"].result["lines"] == [Money(Decimal("1.50"), "EUR")]
    assert views["show"].result["at"].microsecond == 678_901


def logger_names(root):
    """Return the name of each logger that the source in a checkout asks for."""
    names = set()
    for path in (root / "raftoral").rglob("*.py"):
        for line in path.read_text(encoding="utf-8").splitlines():
            if "Logger(__name__)" in line:
                names.add(".".join(path.relative_to(root).with_suffix("").parts))
            elif 'Logger("raftoral' in line:
                names.add(line.split('Logger("')[1].split('"')[0])
    return names


def test_no_logger_changes_its_name():
    """Add a new logger to the list; remove none."""
    assert logger_names(ROOT) == {*(ROOT / "tests/golden/loggers.txt").read_text().split()}
