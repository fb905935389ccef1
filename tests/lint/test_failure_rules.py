"""The rules for races and handlers are reported only where the source proves them."""

import pytest

from raftoral.lint.check import check_paths

CODE = """
import httpx
from raftoral import *

@activity("plain")
def plain(): ...

@activity("declaring", raises=KeyError)
def declaring(): ...

def helper(item=None):
    yield from Compute("s", plain)

def built():
    return Compute("s", plain)

def failing():
    yield from Compute("s", plain)
    raise WorkflowFailed("No")

@durable
def w(name):
    {}
"""
TRY = "try:\n        yield from {}\n    except WorkflowFailed:\n        return 1"
RACE = 'yield from Saga(Race(None, a={}, b=Sleep("1s")))'


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (RACE.format('Compute("s", plain)'), "RPY33"),
        (RACE.format("built()"), "RPY33"),
        (TRY.format('Saga(Compute("s", plain).compensate(plain))'), "RPY34"),
        (TRY.format("Saga(failing())"), ""),
        (RACE.format("helper()"), "RPY33"),
        (RACE.format('CallWorkflow("c", "other")'), "RPY33"),
        (RACE.format('Compute("s", plain).compensate(plain)'), ""),
        (RACE.format('Compute("s", plain).best_effort()'), ""),
        ('yield from ForEach("f", [1, 2], helper).enough(1)', "RPY33"),
        ('yield from ForEach("f", [1, 2], helper).tolerate(1)', "RPY34"),
        (TRY.format('Compute("s", plain).retry(3)'), "RPY34"),
        (TRY.format('Compute("s", "by.name")'), "RPY34"),
        (TRY.format("helper()"), "RPY34"),
        (TRY.format("failing()"), ""),
        (TRY.format('Compute("s", declaring)'), ""),
        (TRY.format('Compute("s", name)'), ""),
        (TRY.format('Compute("s", plain).deadline("1m")'), ""),
        (TRY.format('Compute("s", plain).raises("No")'), ""),
        (TRY.format('Compute("s", plain).raises(httpx.HTTPStatusError)'), ""),
        (TRY.format('CallWorkflow("c", "other")'), ""),
    ],
)
def test_a_race_or_a_handler_is_reported(tmp_path, body, expected):
    """A step may lose its race after its work, or no error reaches a handler."""
    (file := tmp_path / "app.py").write_text(CODE.format(body))
    found = [one.code for each in check_paths([file]).reports for one in each.diagnostics]
    assert found == expected.split()
