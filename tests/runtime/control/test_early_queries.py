"""Queries of runs that have not taken their first step."""

import pytest

from raftoral import BlockingNode, Checkpoint, Flow, Queue, Registry, Sleep, durable
from raftoral.errors import QueryFailed

QUERIES = {
    "count": lambda cells: cells["count"],
    "typo": lambda cells: cells["cuont"],
    "lenient": lambda cells: cells.get("count", -1),
}


@durable(queries=QUERIES)
def counter() -> Flow[None]:
    """Set a checkpoint, and wait."""
    yield from Checkpoint("count", 7)
    yield from Sleep("1h")


def test_a_query_says_that_its_run_has_not_started():
    """A query that needs no checkpoint still responds, and a bug is still reported as one."""
    closed = Queue("closed", concurrency=0)
    with BlockingNode(
        Registry(workflows=[counter], queues=[closed]), data=":memory:", listen="127.0.0.1:0"
    ) as node:
        for run_id in ("late", "never"):
            node.start_run(counter, id=run_id, queue=closed)
        with pytest.raises(QueryFailed, match=r"not started .*waits in queue closed"):
            node.query("late", "count")
        assert node.query("late", "lenient") == -1
        node.terminate("never")
        with pytest.raises(QueryFailed, match=r"not started .*it is terminated"):
            node.query("never", "count")
        node.resume("late")
        assert node.query("late", "count") == 7
        with pytest.raises(QueryFailed, match="KeyError"):
            node.query("late", "typo")
