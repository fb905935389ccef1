"""A start that is refused while nobody waits for it is reported."""

from datetime import datetime

import pytest

from raftoral import BlockingNode, Flow, Now, Registry, StartWorkflow, durable
from raftoral.errors import InvalidInput, UsageError
from raftoral.interface.explanations import why
from raftoral.machines.starts import parked_starts
from raftoral.testing import run
from tests.advice.following import follow
from tests.waiting import until


@durable
def notify(to: str) -> Flow[None]:
    """Do nothing much."""
    yield from Now()


@durable
def parent(name: str, to: object) -> Flow[str]:
    """Start a child by name, and end."""
    return (yield from StartWorkflow("child", name, to))


@pytest.fixture(scope="module")
def node():
    """Return a node with both workflows."""
    with BlockingNode(
        Registry(workflows=[parent, notify]), data=":memory:", listen="127.0.0.1:0"
    ) as started:
        yield started


@pytest.mark.long
def test_a_scheduled_run_with_a_wrong_input_can_be_replaced(node):
    """It is parked, and `show` names the way."""
    node.deploy('workflow add version 1 (a: int) { log "1" }')
    node.put_schedule("adds", "add", {"a": 1}, when="every 1s")
    node.deploy('workflow add version 2 (a: int, b: int) { log "2" }')
    until(lambda: node.list("parked"))
    parked = node.show(node.list("parked")[0].id)
    assert "put the schedule again" in why(parked, 0).then
    node.put_schedule("adds", "add", {"a": 1, "b": 2}, when="every 1s")
    node.cancel(parked.id)
    assert node.wait(node.trigger_schedule("adds")).status == "completed"
    fired = node.schedule("adds").fired
    until(lambda: node.schedule("adds").fired > fired)
    node.drop_schedule("adds")


@pytest.mark.long
def test_a_schedule_says_why_it_starts_nothing(node, monkeypatch):
    """As before an upgrade is finished. Once the cause is corrected, the refused time can be started after all."""
    monkeypatch.setattr(parked_starts, "command_for", lambda *_: None)
    node.deploy('workflow sum version 1 (a: int) { log "1" }')
    node.put_schedule("often", "sum", {"a": 1}, when="every 1s")
    node.deploy('workflow sum version 2 (a: int, b: int) { log "2" }')
    until(lambda: node.schedule("often").warning)
    node.pause_schedule("often")
    view = node.schedule("often")
    assert view.left_out
    assert "its input does not fit workflow sum" in view.warning
    assert "InvalidInput" in follow(
        view.warning, "runtime/schedules/schedules.py: show VALUE", node=node
    )
    with pytest.raises(InvalidInput, match="no longer fits"):
        node.trigger_schedule("often")
    refused = node.list(where='workflow == "sum" and status == "failed"')[0].id
    with pytest.raises(UsageError, match="its start was refused") as error:
        node.retry(refused)
    with pytest.raises(UsageError, match="its start was refused"):
        node.fork(refused, 1, new_id="copy")
    node.deploy('workflow sum version 3 (a: int) { log "3" }')
    at = datetime.fromisoformat(refused.partition("@")[2])
    period = f"often --from {at.isoformat()} --to {at.isoformat()}"
    started = follow(
        str(error.value),
        "runtime/control/retry/retry_and_fork.py: schedules backfill",
        period,
        node=node,
    )
    assert started.split() == [refused]
    assert node.wait(refused).status == "completed"
    until(lambda: not node.schedule("often").warning)


def test_a_test_reports_a_refused_child():
    """A test without a registry may have left the child out on purpose."""
    with pytest.raises(UsageError, match="run/0/child cannot start"):
        run(parent, "notify", 5, children=[notify])
    with pytest.raises(UsageError, match="no workflow absent"):
        run(parent, "absent", "a", registry=Registry(workflows=[notify]))
    with pytest.warns(UserWarning, match="add it to `children`"):
        assert run(parent, "absent", "a").status == "completed"
