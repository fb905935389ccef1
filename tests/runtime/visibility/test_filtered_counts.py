"""A count reads no runs if the stored totals can apply its filter."""

from collections import Counter

import pytest

from raftoral import Flow, Registry, Sleep, WorkflowFailed, durable
from raftoral.errors import InvalidInput
from raftoral.runtime.visibility.listing import Listing
from tests import virtual
from tests.runtime.virtual_node import virtual_node

FROM_TOTALS = (
    'workflow == "order"',
    'workflow != "order"',
    'workflow == "none"',
    'workflow < "p" and version >= 2',
    'status in ["failed", "running"] or version == 1',
    'not (status == "completed" and workflow == "order")',
)
FROM_RUNS = (
    'workflow == "order" and error == "Declined"',
    'workflow == "order" or checkpoints.x == 1',
    "age < 1d",
)


def ends(name, version):
    """Return a workflow that completes, fails or sleeps."""

    @durable(name, version=version, since=version)
    def code(how: str) -> Flow[None]:
        yield from Sleep("1d" if how == "sleeps" else "1ms")
        if how == "fails":
            raise WorkflowFailed("Declined")

    return code


@pytest.mark.long
def test_a_filtered_count_equals_the_list_and_reads_runs_only_if_it_must(monkeypatch):
    """Whatever the operators are, only the fields decide."""
    workflows, pages, page = [ends("order", 2), ends("refund", 1)], [], Listing.page
    monkeypatch.setattr(Listing, "page", lambda *args: pages.append(1) or page(*args))

    async def main():
        async with virtual_node(Registry(workflows=workflows)) as node:
            for code in workflows:
                for how in ("completes", "completes", "fails", "sleeps"):
                    run = await node.start_run(code, [how])
                    await node.wait(run.id, 1)
            for where in (*FROM_TOTALS, *FROM_RUNS):
                listed = Counter((run.status, run.name) for run in await node.list(where=where))
                pages.clear()
                rows = await node.count("status", "workflow", where=where)
                assert {(row.status, row.workflow): row.runs for row in rows} == listed, where
                assert bool(pages) == (where in FROM_RUNS), where
            with pytest.raises(InvalidInput, match="a status must be one of"):
                await node.count("status", where='status == "done"')

    virtual.run(main())
