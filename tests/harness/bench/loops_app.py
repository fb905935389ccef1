"""The application of the `loops` benchmark: a healthy workflow, one that can loop forever, and its fix."""

from datetime import datetime

from raftoral import Flow, Registry, SleepUntil, durable
from tests.harness.bench.app import step, ten


@durable("bench.pages")
def pages(rows: int, page_size: int, at: datetime) -> Flow[int]:
    """Count pages, which never ends for a size of 0."""
    yield from SleepUntil(at)
    count = 0
    while count * page_size < rows:
        count += 1
    return count


@durable("bench.pages", version=2, since=2)
def fixed_pages(rows: int, page_size: int, at: datetime) -> Flow[int]:
    """Count pages."""
    yield from SleepUntil(at)
    return -(-rows // max(page_size, 1))


registry = Registry(workflows=[ten, pages, fixed_pages], activities=[step])
