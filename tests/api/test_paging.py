"""Paging through runs ends and gives each run once, whatever happens to the runs meanwhile."""

from __future__ import annotations

import pytest

from raftoral import Client, UnknownRun
from tests.api.paths import paths

IDS = [f"lost {number}" for number in range(7)]


@pytest.fixture(scope="module")
def callers(tmp_path_factory):
    """Yield the callers of a node with seven failed runs."""
    with paths(tmp_path_factory.mktemp("data")) as found:
        for id in IDS:
            fail(found["node"], id)
        yield found


def fail(caller, id):
    """Start a run again, and wait until it has failed."""
    caller.start_run("text", {"sku": "lost"}, id=id, policy="retry_failed")
    assert caller.wait(id, 30).status == "failed"


@pytest.mark.long
@pytest.mark.parametrize("path", ["node", "client"])
@pytest.mark.parametrize("following", [lambda page: page.after, lambda page: page[-1].id])
def test_runs_that_are_started_again_are_listed_once(callers, path, following):
    """A run that moves to the top of the list does not take the walk with it."""
    caller, seen, after = callers[path], [], None
    while len(seen) < 20 and (page := caller.list("failed", limit=3, after=after)):
        for run in page:
            seen.append(run.id)
            fail(caller, run.id)
        after = following(page)
    assert sorted(seen) == IDS


@pytest.mark.long
def test_a_cursor_works_for_another_caller_and_without_its_run(callers):
    """A cursor holds all that the next page needs; an id needs its run."""
    node = callers["node"]
    everything = [run.id for run in node.list()]
    first = node.list(limit=2)
    with Client(node.url, token=node.create_token("all")) as other:
        for after in (first.after, first[-1].id):
            assert [run.id for run in other.list(after=after)] == everything[2:]
        assert len(other.list(after=f"{first[0].started_at + 1}/at/removed")) == len(IDS)
        with pytest.raises(UnknownRun):
            other.list(after="removed")
