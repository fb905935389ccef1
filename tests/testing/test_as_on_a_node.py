"""A test treats unknown messages, and the heartbeats and timeouts of callbacks, as a node does."""

import pytest

from raftoral import (
    Callback,
    ContinueAsNew,
    Race,
    ReceiveSignal,
    Sleep,
    Update,
    WorkflowFailed,
    durable,
)
from raftoral.errors import UsageError
from raftoral.testing import InTurn, Request, Signal, Takes, crash_at_every_event, run, rwf


@durable
def order():
    """Take one signal or one update."""
    yield from Race(None, ReceiveSignal("cancel"), Update("change", int))


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [
        {"signals": [Signal("cancle")]},
        {"signals": [Signal("cancle", start=True)]},
        {"updates": [Request("chnage", 1)]},
    ],
)
def test_a_misspelt_message_is_refused(options, tmp_path):
    """In Python and in `.rwf`."""
    (tmp_path / "order.rwf").write_text(
        "workflow order version 1 () {\n  signal cancel()\n  await cancel\n}\n"
    )
    for code in (order, rwf(tmp_path / "order.rwf")):
        with pytest.raises(UsageError, match=r"takes no (signal cancle|update chnage)"):
            run(code, **options)


@durable
def kitchen(before: str = ""):
    """Wait for a callback, and for another if its value asks for that."""
    ready = yield from Callback("ready", str).timeout("3m").heartbeat("1m")
    try:
        dish = yield from ready.wait()
    except WorkflowFailed as failure:
        yield from Sleep("1h")
        return failure.name
    if dish == "more":
        yield from ContinueAsNew(dish)
    return before + dish


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("outcome", "result"),
    [
        (Takes("90s", "tea", beats=("50s",)), "tea"),
        (Takes("150s", "tea", beats=("100s", "50s", "1h")), "tea"),
        (Takes("90s", "tea"), "HeartbeatTimeout"),
        (Takes("90s", "tea", beats=("1m",)), "HeartbeatTimeout"),
        (Takes("3m", "tea", beats=("50s", "100s", "150s")), "Timeout"),
        (InTurn("more", Takes("1s", " tea")), "more tea"),
    ],
)
def test_a_callback_gets_its_heartbeats_and_may_time_out(outcome, result):
    """An outcome that comes too late is no error of the test."""
    assert crash_at_every_event(kitchen, callbacks={"ready": outcome}).result == result
