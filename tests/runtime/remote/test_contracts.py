"""A deploy compares the declarations of a `.rwf` workflow with the functions of workers."""

import asyncio
from dataclasses import dataclass

import pytest

from raftoral import DefinitionRefused, InvalidInput, activity
from raftoral.runtime.execution.remote import contract_checks, protocol, validation
from tests.runtime.remote.rig import cluster, in_virtual_time

SOURCE = """
record Page { number: int  width: decimal = 1.5 }
activity render(page: Page) -> string timeout 10s idempotent
workflow book version 1 (page: Page) -> string {
  compute image = render(page)
  return "confidential {image}"
}
"""


@dataclass
class Sheet:
    """A class that needs a field which the record lacks."""

    colour: str


@activity("render")
async def fitting(page: dict) -> str:
    """Match the declaration."""
    return str(page["number"])


@activity("render", arguments="converted")
async def unfitting(page: Sheet) -> str:
    """Take the same parameter, with another type."""
    return page.colour


@in_virtual_time
async def test_one_live_worker_of_each_signature_checks_a_deploy(tmp_path, monkeypatch):
    """It gets the declarations, and not the code."""
    sent, mismatch = [], contract_checks.mismatch
    monkeypatch.setattr(
        contract_checks, "mismatch", lambda data, app: sent.append(data) or mismatch(data, app)
    )
    async with cluster(tmp_path) as site:
        wrong, *_ = [await site.worker(each) for each in (unfitting, fitting, fitting)]
        with pytest.raises(DefinitionRefused, match=f"of worker {wrong.taker.name}: .*RWF0704"):
            await site.client.deploy(SOURCE)
        assert [b"confidential" in each for each in sent] == [False, False]
        await wrong.stop()
        await site.client.deploy(SOURCE)
        assert await site.client.run("book", {"number": 7}) == "confidential 7"


@in_virtual_time
async def test_a_deploy_without_a_worker_warns_and_so_does_the_worker_that_starts_later(
    tmp_path, caplog
):
    """A pool that is scaled to zero blocks no deploy."""
    async with cluster(tmp_path) as site:
        await site.offer(fitting)
        await site.client.deploy(SOURCE)
        assert "no worker is connected for render" in caplog.text
        for each in (fitting, unfitting):
            await site.worker(each)
        await asyncio.sleep(5)
        assert caplog.text.count("book version 1 does not match the activities of this worker") == 1
        assert not (await site.client.deploy(SOURCE))[0].new


@in_virtual_time
async def test_a_worker_that_responds_late_blocks_no_deploy_and_keeps_its_session(tmp_path, caplog):
    """The deploy warns of it."""
    async with cluster(tmp_path) as site:
        worker = await site.worker(unfitting)
        (session,) = site.sessions()
        worker.loses = lambda kind, _: kind == "exchange"
        await site.client.deploy(SOURCE)
        assert f"could not be compared with worker {worker.taker.name}" in caplog.text
        worker.loses = lambda *_: False
        await asyncio.sleep(1)
        assert (site.sessions(), session.checks) == ([session], {})


@pytest.mark.parametrize("results", [[(2, "")], [(1, ""), (1, "")], [(1, "x" * 2_001)], [(1, 5)]])
def test_a_foreign_repeated_oversized_or_malformed_result_is_refused(results):
    """Only check 1 was requested."""
    reports = [protocol.encode(protocol.Checked(*each)) for each in results]
    with pytest.raises(InvalidInput):
        validation.checked_reports(protocol.Exchange("s", 1, reports, (0, 0)), {}, [1])
