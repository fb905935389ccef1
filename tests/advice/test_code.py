"""The code that a message advises at run time is taken from its text, and then reaches its goal."""

import re

import pytest

import raftoral
from raftoral import Checkpoint, Registry, durable
from raftoral.convert import EXACT_VALUES
from raftoral.registry.apps import load_file
from tests.advice import stuck
from tests.advice.following import cli, cli_on
from tests.runtime.virtual_node import virtual_node
from tests.virtual import in_virtual_time

PROGRAM = """
from raftoral import *

@activity("advice.double")
async def double(number: int) -> int:
    return 2 * number

@durable
def child(number: int):
    yield from ()
    return 2 * number

def helper(number):
    return (yield from Compute("double", double, number))

def unseen(value):
    return value

@durable
def w():
    yield from ()
    return {}
"""
FILLED = {"function": "double", "activity": "double", "workflow": "child", "...": "3"}
"""What a reader writes in the place of a placeholder."""


def program(folder, code):
    """Return a module whose workflow returns an expression."""
    file = folder / f"advised_{folder.name}_{len([*folder.glob('*.py')])}.py"
    file.write_text(PROGRAM.format(code))
    return load_file(file)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("wrong", "form", "fixed"),
    [
        ("(yield from unseen(Compute)(double, 3))", r"Compute\(.*?", "(yield from {})"),
        ("(yield from unseen(Compute)(double))", r"Compute\(.*?", "(yield from {})"),
        ("unseen(double).delay(3)", r"yield from Compute.*?", "({})"),
        ("unseen(child).retry(3)", r"yield from CallWorkflow.*?", "({})"),
        ("unseen(helper(3)) + 0", "yield from", "({} helper(3)) + 0"),
        ("(yield from unseen(Saga)())", "yield from Saga.*?", "({})"),
        (
            "(yield from Checkpoint('c', 6)) + unseen(0)",
            r"\.value",
            "(yield from Checkpoint('c', 6)){}",
        ),
        (
            "(yield from Race('r', a=Compute('d', double, 3).best_effort())) + unseen(0)",
            r"\.value",
            "(yield from Race('r', a=Compute('d', double, 3).best_effort())){}",
        ),
    ],
)
@in_virtual_time
async def test_the_advice_of_a_parked_run(wrong, form, fixed, tmp_path):
    """The lint does not see these mistakes. The reason does not begin with Raftoral's internals."""
    module = program(tmp_path, wrong)
    async with virtual_node(Registry.of(module)) as node:
        await node.start("w", id="r")
        reason = (await node.reaches("r", "parked")).reason
    assert not re.search(r"Error: [^`]*(has no len|__init__)", reason)
    advice = re.search(f"`({form})`", reason)[1]
    advice = re.sub("|".join(map(re.escape, FILLED)), lambda each: FILLED[each[0]], advice)
    module = program(tmp_path, fixed.format(advice))
    async with virtual_node(Registry.of(module)) as node:
        assert await node.run("w") == 6


def test_an_unknown_import_names_the_effects():
    """Each can be imported. Other lookups, and the import of a module, work as usual."""
    with pytest.raises(ImportError, match="a child with `CallWorkflow`") as caught:
        from raftoral import Child  # noqa: F401
    assert set(re.findall(r"`(\w+)`", str(caught.value))) <= set(dir(raftoral))
    assert not hasattr(raftoral, "Child")


def counting():
    """Set a checkpoint."""
    yield from Checkpoint("count", 3)


@in_virtual_time
async def test_a_view_gets_a_checkpoint():
    """The checkpoints are still stored as a plain map, as when an activity returns them."""

    async def checkpoints(flow):
        async with virtual_node(Registry.of(flow)) as node:
            await node.run(flow, id="r")
            return (await node.show("r")).checkpoints

    with pytest.raises(KeyError) as caught:
        (await checkpoints(durable(counting)))["count"]
    decorator = eval(re.search("`@(.*?)`", str(caught.value))[1])
    found = await checkpoints(decorator(counting))
    assert found["count"] == 3
    assert type(EXACT_VALUES.read(EXACT_VALUES.encode_as(found, dict), dict)) is dict


@durable
def greeting(number: int, text: str):
    """Take two values."""
    yield from ()
    return f"{number} {text}"


@in_virtual_time
async def test_values_are_moved_into_their_option():
    """For a start and for a signal."""
    async with virtual_node(Registry.of(greeting, stuck.signalled)) as node:
        option = re.search("`(--input .*?)`", cli("run greeting 3 text", 2))[1]
        assert "3 text" in await cli_on(node, f"run greeting --wait {option}")
        await node.start(stuck.signalled, id="r")
        option = re.search("`(--payload .*?)`", cli("signal r go 3", 2))[1]
        await cli_on(node, f"signal r go {option}")
        assert (await node.reaches("r", "completed")).result == 3


@pytest.mark.parametrize("line", ["show", "show r --bad", "run w --bad 3", "show a b"])
def test_a_usage_error_gets_no_other_advice(line):
    """The line of usage is no command to run."""
    said = cli(f"{line} --node elsewhere", 2)
    assert "Usage: raftoral" in said
    assert "note:" not in said
