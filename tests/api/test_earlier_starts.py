import httpx
import pytest

from raftoral import BlockingNode, Client, Registry, Sleep, workflow
from raftoral.codec import MEDIA_TYPE
from raftoral.runtime.control.existing_runs import ExistingRuns


@workflow("nap", version=1, edition=2)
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
