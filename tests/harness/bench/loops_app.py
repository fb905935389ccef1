"""The application of the `loops` benchmark: a healthy workflow, one that can loop forever, and its fix."""

from datetime import datetime

from raftoral import Flow, Registry, SleepUntil, workflow
from tests.harness.bench.app import step, ten


@workflow("bench.pages", version=1)
def pages(rows: int, page_size: int, at: datetime) -> Flow[int]:
    """Count pages, which never ends for a size of 0."""
    yield from SleepUntil(at)
    count = 0
    while count * page_size < rows:
        count += 1
    return count


@workflow("bench.pages", version=2)
def fixed_pages(rows: int, page_size: int, at: datetime) -> Flow[int]:
    """Count pages."""
    yield from SleepUntil(at)
    return -(-rows // max(page_size, 1))


registry = Registry(workflows=[ten, pages, fixed_pages], activities=[step])
