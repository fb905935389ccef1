"""A Python workflow sends a `.rwf` workflow objects whose classes have gained a field with a default."""

from contextlib import closing
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import attrs
import msgspec
import pytest
from pydantic import BaseModel

from raftoral import (
    BlockingNode,
    CallWorkflow,
    Flow,
    InvalidInput,
    ReceiveSignal,
    Registry,
    RunRef,
    WorkflowFailed,
    durable,
)
from raftoral.convert import PLAIN_VALUES
from raftoral.lang import added_fields
from raftoral.testing import World, rwf

TARGETS = """
record Box { label: string }
record Loose { label: string  wieght: int = 0 }
workflow one version 1 (box: Box) -> string { return box.label }
workflow many version 1 (box: map<string, list<Box?>>) -> string { return "many" }
workflow loose version 1 (box: Loose) -> string { return box.label }
workflow desk version 1 () -> string {
  signal put(box: Box)
  signal name(label: string)
  await put as first
  await name as second
  return "{first.box.label} {second.label}"
}
"""


@dataclass
class Data:
    """Has two fields more than the record."""

    label: str
    weight: int = 1
    tags: list[str] = field(default_factory=list)


class Model(BaseModel):
    """The same."""

    label: str
    weight: int = 1
    tags: list[str] = []


@attrs.define
class Attrs:
    """Has one more."""

    label: str
    weight: int = 1


class Struct(msgspec.Struct):
    """The same."""

    label: str
    weight: int = 1


class Row(NamedTuple):
    """Is sent as a list of arguments."""

    label: str
    weight: int = 1


CALLS = {
    "dataclass": ("one", Data("a"), "a"),
    "model": ("one", Model(label="a"), "a"),
    "default is given": ("one", Model(label="a", weight=1), "a"),
    "attrs": ("one", Attrs("a"), "a"),
    "msgspec": ("one", Struct("a"), "a"),
    "nested": ("many", {"k": [Data("a"), None]}, "many"),
    "another value": ("one", Data("a", 2), "input.box.weight is not declared"),
    "no class": ("one", {"label": "a", "weight": 1}, "input.box.weight is not declared"),
    "misspelt": ("loose", Attrs("a"), "input.box.weight is not declared; did you mean wieght?"),
}


@durable
def caller(case: str) -> Flow[Any]:
    """Return the result of one of the calls, or its refusal."""
    name, box, _ = CALLS[case]
    try:
        return (yield from CallWorkflow("child", name, box=box).raises(InvalidInput))
    except WorkflowFailed as error:
        return error.message


@durable
def sender(is_row: bool) -> Flow[Any]:
    """Start a run by one signal, and send it another."""
    desk = RunRef(f"desk-{is_row}")
    yield from desk.signal("put", [Data("a")] if is_row else {"box": Data("a")}, start="desk")
    yield from desk.signal("name", Row("b") if is_row else Model(label="b"))
    return (yield from desk.result())


@durable
def patient() -> Flow[Any]:
    """Call a child before and after a signal."""
    results = []
    for key in ("before", "after"):
        try:
            call = CallWorkflow(key, "one", box=Data("a")).raises(InvalidInput)
            results.append((yield from call))
        except WorkflowFailed as error:
            results.append(error.name)
        if key == "before":
            yield from ReceiveSignal("go")
    return results


REGISTRY = Registry(workflows=[caller, sender, patient], lint=False)


@pytest.fixture(scope="module")
def node():
    """Yield a node that has the targets."""
    with BlockingNode(REGISTRY, data=":memory:", listen="127.0.0.1:0", groups=1) as node:
        node.deploy(TARGETS)
        yield node


@pytest.fixture(params=["world", pytest.param("node", marks=pytest.mark.long)])
def execute(request, tmp_path):
    """Return a function that returns the result of a run, in the test world or on a node."""

    def on_node(workflow, argument):
        node = request.getfixturevalue("node")
        node.start(workflow, argument, id=(run := f"run-{argument}".replace(" ", "-")))
        return node.wait(run, 30).result

    def in_world(workflow, argument):
        (file := tmp_path / "targets.rwf").write_text(TARGETS)
        targets = [rwf(file, name) for name in ("one", "many", "loose", "desk")]
        with closing(World(REGISTRY, definitions=targets, real=True)) as world:
            world.start(workflow, argument)
            world.run()
            return world.result()

    return on_node if request.param == "node" else in_world


@pytest.mark.parametrize("case", CALLS)
def test_a_child_gets_an_object_without_its_undeclared_defaults(execute, case):
    """Any other value is refused, since it would be lost."""
    assert execute(caller, case) == CALLS[case][2]


@pytest.mark.parametrize("is_row", [False, True])
def test_a_message_arrives_without_its_undeclared_defaults(execute, is_row):
    """It starts its target or finds it live, with arguments by name or by position."""
    assert execute(sender, is_row) == "a b"


def test_a_recorded_refusal_stays_in_a_replay(tmp_path, monkeypatch):
    """Release 1.1.0 omitted no field. Only the run's next call is accepted."""
    (file := tmp_path / "targets.rwf").write_text(TARGETS)
    with closing(World(REGISTRY, definitions=[rwf(file, "one")], real=True)) as world:
        with monkeypatch.context() as patch:
            patch.setattr(
                added_fields, "omit_input_defaults", lambda _, given: PLAIN_VALUES.encode(given)
            )
            world.start(patient)
            world.run()
        world.crash()
        world.signal("run", "go")
        world.run()
        assert world.result() == ["InvalidInput", "a"]
