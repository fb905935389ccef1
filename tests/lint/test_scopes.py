"""The variables of lambdas, comprehensions and functions hide the builtins and module variables of their names."""

import runpy

import pytest

from raftoral import Registry
from raftoral.lint.check import check_paths
from raftoral.registry.definition import python_definition

SOURCE = """\
import time
from raftoral import Compute, ForEach, durable
for day in ["A"]:
    pass
LIMIT = 3
ROWS = (1, 2)
KEY = lambda id: str(id)
NAMES = tuple(str(id) for id in ROWS)
def stamp():
    return time.time()
def fill(ROWS):
    ROWS.append(1)
@durable
def m(keys: list[str]):
    seen = set(keys)
    yield from ForEach("a", keys, lambda id: Compute("c", "load", id, ROWS, NAMES), by=KEY)
    yield from ForEach("b", keys, lambda day, *LIMIT: Compute("c", "load", day, LIMIT), by=str)
    yield from ForEach("c", keys, lambda stamp: Compute("c", "load", stamp), by=str)
    yield from ForEach("d", keys, lambda time: Compute("c", "load", time.time()), by=str)
    yield from ForEach("e", keys, lambda seen: Compute("c", "load", [id for id in seen]), by=str)
    return len(seen)
"""


def test_hidden_names_are_accepted_and_keep_their_hash(tmp_path):
    """The hash is the one that release 1.2.0 computes for this file."""
    path = tmp_path / "app.py"
    path.write_text(SOURCE)
    assert not check_paths([path]).reports
    workflow = runpy.run_path(str(path))["m"]
    Registry(workflows=[workflow])
    expected = "eb0f15f0e7bc9ddb0c7cd40939afa1b6a200d9a3c7699022edc6524a9232a64c"
    assert python_definition(workflow).meaning_hash == expected


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("lambda key: id(key)", "RPY19"),
        ("(lambda id: id), id(keys)", "RPY19"),
        ("lambda key, day=day: day", "RPY16"),
        ("lambda key, seen=seen: list(seen)", "RPY18"),
        ("lambda key: [each for each in day]", "RPY16"),
        ("lambda key: [day for day in day]", "RPY16"),
        ("lambda key: stamp()", "RPY10"),
        ("lambda key: ROWS.append(key)", "RPY16"),
    ],
)
def test_other_names_are_still_checked(tmp_path, code, expected):
    """That includes a parameter which captures the outer variable."""
    path = tmp_path / "app.py"
    path.write_text(f"{SOURCE}    _ = {code}\n")
    (report,) = check_paths([path]).reports
    assert {each.code for each in report.errors} == {expected}


@pytest.mark.parametrize(
    ("value", "advice"),
    [("Settings()", "in an activity"), ("load()", "in an activity"), ("{}", "capitals: `CONFIG`")],
)
def test_settings_are_not_advised_to_become_a_constant(tmp_path, value, advice):
    """Their values would change with the environment, unnoticed."""
    path = tmp_path / "app.py"
    path.write_text(
        "from raftoral import Log, durable\nfrom pydantic_settings import BaseSettings\n"
        f"class Settings(BaseSettings): fee: int = 1\ndef load(): return Settings()\nconfig = {value}\n"
        "@durable\ndef m():\n    yield from Log(str(config))\n"
    )
    (error,) = check_paths([path]).reports[0].errors
    assert advice in error.help[0]
