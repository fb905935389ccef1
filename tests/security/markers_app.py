"""Workflows that put a marker into each field that they can fill. ``tag`` tells the markers of one run apart."""

import asyncio
from typing import Any

from raftoral import (
    Approval,
    Callback,
    CallWorkflow,
    Cancelled,
    Checkpoint,
    Compute,
    ContinueAsNew,
    Flow,
    Log,
    ReceiveSignal,
    Registry,
    RunRef,
    Saga,
    Subscribe,
    Topic,
    Update,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
    emit,
    remember,
)

NEWS = Topic("news", str)
TOKENS: dict[str, str] = {}
CALLS: list[tuple[str, str]] = []
"""The argument and the idempotency key of each attempt of `service`."""
BROKEN: set[str] = set()
"""The arguments that `service` refuses."""


def mark(field: str) -> str:
    """Return the marker of a field."""
    return f"Mk_{field}_kM"


@activity(idempotent=True)
async def produce(field: str) -> str:
    """Return a marker that is in no argument."""
    return mark(field)


@activity(idempotent=True)
async def busy(_argument: str) -> str:
    """Fill what an attempt can fill."""
    current_attempt().heartbeat(mark("heartbeat"))
    await asyncio.sleep(1.1)  # A heartbeat is stored only while its attempt runs.
    emit(mark("stream_item"))
    await remember(mark("part_name"), produce, "part_value")
    return mark("step_result")


@activity(idempotent=True)
async def hand_out(name: str, token: str) -> None:
    """Give a callback's token to its holder."""
    TOKENS[name] = token


@activity(idempotent=True, raises="Refused")
async def service(text: str) -> str:
    """Note the call, and fail while it is broken."""
    CALLS.append((text, current_attempt().idempotency_key))
    if text in BROKEN:
        raise WorkflowFailed("Refused", text, {"why": text})
    return text


@activity
async def doubtful() -> str:
    """Be held."""
    raise RuntimeError(mark("exception"))


@activity(idempotent=True)
async def stuck(_result: str) -> None:
    """Never compensate."""
    raise ConnectionError


def _answer(_text: str) -> str:
    return mark("update_response")


def _ask(_cells: Any) -> str:
    return mark("query_result")


@durable(search=("who",), queries={"ask": _ask})
def everything(_given: str) -> Flow[str]:
    """Take each kind of step."""
    yield from Checkpoint("who", mark("checkpoint"))
    yield from Log(mark("log"))
    yield from Subscribe(NEWS, mark("topic_key"))
    done, failed = (yield from Callback("done", str)), (yield from Callback("failed", str))
    yield from Compute("done_token", hand_out, "done", done.token)
    yield from Compute("failed_token", hand_out, "failed", failed.token)
    yield from Compute("busy", busy, mark("argument"))
    yield from Compute("keyed", produce, "step_result").idempotency_key(mark("idempotency_key"))
    yield from Approval("boss", mark("approval_request"))
    yield from ReceiveSignal("go", str)
    yield from ReceiveSignal(NEWS)
    yield from Update("ask", str, _answer)
    yield from done.wait()
    try:
        yield from failed.wait()
    except WorkflowFailed:
        yield from RunRef("told").signal("go", mark("ask_payload"))
    yield from RunRef("asked").cancel(mark("ask_reason"))
    yield from Compute("doubtful", doubtful).at_most_once()
    yield from CallWorkflow("child", producing, "child_result", mark("child_input"))
    return mark("result")


@durable
def producing(field: str, _given: str = "") -> Flow[str]:
    """Record a marker, and return it."""
    return (yield from Compute("produce", produce, field))


@durable
def waiting(field: str = "waited") -> Flow[str]:
    """Wait, and tell what has ended that."""
    try:
        yield from ReceiveSignal("end")
    except Cancelled as cancelled:
        yield from Compute("tell", service, cancelled.reason)
        raise
    return (yield from Compute("produce", produce, field))


@durable
def buggy() -> Flow[None]:
    """Have a bug that quotes a value, below a clean-up, so that a cancellation is repeated."""
    try:
        text = yield from Compute("produce", produce, "bug")
        {"": 1}[text]
    finally:
        yield from Compute("clean", produce, "bug")


@durable
def compensating() -> Flow[None]:
    """Fail with a compensation that never succeeds."""

    def body() -> Flow[None]:
        yield from Compute("book", produce, "step_result").compensate(stuck, "x")
        raise WorkflowFailed(mark("error_name"), mark("error_message"), {"a": mark("error_field")})

    yield from Saga(body())


@durable
def parent() -> Flow[int]:
    """Start a child once it is told to."""
    yield from ReceiveSignal("go", str)
    return len((yield from CallWorkflow("child", hiding, "step_in_child_of_old_run")))


@durable
def hiding(field: str) -> Flow[str]:
    """Record a marker, and return another."""
    yield from Compute("produce", produce, field)
    return mark("result_for_old_parent")


@durable
def looping(_given: str = "") -> Flow[list[str]]:
    """Continue as new with unread messages and a subscription."""
    if not _given:
        yield from Subscribe(NEWS, "loop")
        yield from ReceiveSignal("go")
        yield from ContinueAsNew(mark("input_of_next_generation"))
    yield from Compute("produce", produce, "step_in_next_generation")
    return [(yield from ReceiveSignal("later", str)), (yield from ReceiveSignal(NEWS))]


@durable
def failing(text: str, field: str) -> Flow[str]:
    """Fail while the service is broken."""
    yield from Compute("try", service, text)
    return (yield from Compute("produce", produce, field))


@durable
def inbox(field: str) -> Flow[str]:
    """Read one message, so that another one with start restarts the run."""
    yield from ReceiveSignal("end")
    yield from ReceiveSignal("item", str)
    return (yield from Compute("produce", produce, field))


WORKFLOWS = (
    everything,
    producing,
    waiting,
    buggy,
    compensating,
    parent,
    hiding,
    looping,
    failing,
    inbox,
)
registry = Registry.of(*WORKFLOWS, NEWS, produce, busy, hand_out, service, doubtful, stuck)
