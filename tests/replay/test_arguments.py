"""Code that changes a value after it has given it to an effect, or got it from one."""

from dataclasses import dataclass

import pytest

from raftoral import (
    RESULT,
    Callback,
    Compute,
    Parallel,
    RunRef,
    Saga,
    Sleep,
    WorkflowFailed,
    durable,
)
from raftoral.testing import Call, InTurn, MockRun, Takes, run

STORE = RunRef("store")


@dataclass
class Crate:
    """A mutable object inside another."""

    items: list[str]


def _ship(how, is_ask):
    crate = Crate(["tea"])
    step = (
        STORE.update("pack", crate)
        if is_ask
        else Compute("pack", "pack", crate).timeout("1s").retry(2, only="Timeout")
    )
    step = {
        "argument": step.compensate("unpack", crate),
        "keyword": step.compensate("unpack", crate=crate),
        "result": step.compensate("unpack", RESULT),
        "closure": step.undone_by(lambda _: Compute(None, "unpack", crate)),
        "part": step.undone_by(lambda got: Compute(None, "unpack", Crate(got["items"]))),
        "payload": step.compensate(STORE.signal("unpack", crate)),
        "response": step.compensate(STORE.signal("unpack", RESULT)),
        "input": step.compensate(STORE.signal("unpack", RESULT, start="store", input=[crate])),
    }[how]
    try:
        (yield from step)["items"].append("changed")
    finally:
        crate.items.append("changed")
    raise WorkflowFailed("Lost")


@durable
def shipment(how: str, is_ask: bool):
    """Change the argument and the result of a step, and fail."""
    yield from Saga(_ship(how, is_ask))


@pytest.mark.warns("was never yielded")
@pytest.mark.sampled
@pytest.mark.parametrize("step", ["activity", "in doubt", "ask"])
@pytest.mark.parametrize(
    "how", ["argument", "keyword", "result", "closure", "part", "payload", "response", "input"]
)
def test_a_compensation_keeps_its_values(how, step):
    """So does the repetition of a step in doubt."""
    packed = {"items": ["tea"]}
    pack = InTurn(Takes("1m", packed), packed) if step == "in doubt" else packed
    tested = run(
        shipment,
        how,
        step == "ask",
        mocks={"pack": pack, "unpack": None},
        runs={"store": MockRun({"pack": packed})},
    )
    calls = [*map(repr, (*tested.activities, *tested.asks))]
    assert len(calls) == 2 + (step == "in doubt")
    assert all(repr(packed) in call and "changed" not in call for call in calls), calls


def _empty(items):
    items.pop()
    yield from Sleep("1s")
    items.pop()


@durable
def shared():
    """Empty a list while another branch attempts a step with it."""
    items = [1, 2]
    yield from Compute("alone", "count", items)
    step = Compute("count", "count", items).retry(2, first="5s")
    yield from Parallel(None, step, _empty(items))


def test_every_attempt_has_the_recorded_arguments():
    """A test's list of calls keeps them too."""
    tested = run(shared, mocks={"count": InTurn(2, OSError(), 2)})
    assert tested.calls == (("count", ([1, 2],)),) * 3
    assert [*tested.activities] == [Call("count", [1, 2])] * 3


@durable
def twice():
    """Change the result of a callback, and wait for it again."""
    pending = yield from Callback("reply")
    (yield from pending.wait())["items"].clear()
    return (yield from pending.wait())


def test_each_wait_for_a_callback_gets_its_result():
    """The waits share no object."""
    assert run(twice, callbacks={"reply": {"items": [1]}}).result == {"items": [1]}
