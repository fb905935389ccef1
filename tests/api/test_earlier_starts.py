import httpx
import pytest

from raftoral import BlockingNode, Client, Registry, Sleep, durable
from raftoral.codec import MEDIA_TYPE
from raftoral.runtime.base.subscriptions import Subscriptions
from raftoral.runtime.control.existing_runs import ExistingRuns
from tests.waiting import until as eventually


@durable
def nap():
    """Stay live."""
    yield from Sleep("1h")


@pytest.mark.long
def test_a_start_of_an_earlier_client_has_no_time_to_wait(monkeypatch):
    """It does not state its timeout, which a wait for a cancellation might exceed."""
    timeouts = []

    async def note(_self, op):
        timeouts.append(op.timeout_ms)

    monkeypatch.setattr(ExistingRuns, "wait_for_cancellation", note)
    with BlockingNode(Registry(workflows=[nap]), http="127.0.0.1:0", trust="user") as node:
        body = {"name": "nap", "id": "r", "policy": "retry_failed"}
        for accept in (MEDIA_TYPE, "application/json"):
            httpx.post(
                f"{node.url}/v1/runs", json=body, headers={"accept": accept}, timeout=60
            ).raise_for_status()
        with Client(node.url) as client:
            client.start(nap, id="r", policy="retry_failed")
    assert timeouts[:3] == [1, 0, 10_000]


@durable
def lease():
    """Take an hour to clean up."""
    try:
        yield from Sleep("1h")
    finally:
        yield from Sleep("1h")


@pytest.mark.long
def test_a_header_limits_the_wait_for_a_cancellation(monkeypatch):
    """Without it, the wait outlasts the default timeout of httpx."""
    waits, until = [], Subscriptions.until

    def note(self, topic, check, seconds=None, **options):
        waits.append(seconds)
        return until(self, topic, check, seconds, **options)

    with BlockingNode(Registry(workflows=[lease]), http="127.0.0.1:0", trust="user") as node:
        node.start(lease, id="r")
        eventually(lambda: node.show("r").waiting_for)
        node.cancel("r")
        monkeypatch.setattr(Subscriptions, "until", note)
        body = {"name": "lease", "id": "r", "policy": "retry_failed"}
        headers = {"Raftoral-Timeout-Ms": "100"}
        httpx.post(f"{node.url}/v1/runs", json=body, headers=headers, timeout=60).raise_for_status()
    assert waits[0] == pytest.approx(0.07)
