"""Several starts in one request, and the order in which a node executes them.

An import of 10,000 jobs would otherwise send 10,000 requests. The starts of a batch run concurrently, but two that
share a *subject*, such as their id, keep their order.

A batch only saves requests and syncs. The server takes it apart, and serves each item as the operation `Start`. So a
batch has no handler, no replicated command and no permission of its own.
"""

from collections.abc import Awaitable, Callable, Hashable, Sequence
from typing import Annotated, Any, Final, TypeVar

from raftoral.errors import InvalidInput, Unavailable
from raftoral.interface.operations import responses, runs
from raftoral.interface.operations.arguments import Kind, expected
from raftoral.interface.operations.base import Operation, Request

T = TypeVar("T")

STARTS_MAX: Final = 1_000
AT_ONCE: Final = 100
"""How many starts of a batch are in flight. A node limits concurrent starts, and other callers need room too."""

NO_ID: Final = (
    "each of many starts needs an `id`, such as the key of its record, "
    "so that a repetition starts nothing twice"
)

_HEADERS: Final = ("raftoral-single-input", "raftoral-queue-limits", "raftoral-parameters")
"""The headers that describe one start. In a batch they are keys of its item."""


def _check_items(value: object) -> list[dict[str, Any]]:
    if not isinstance(value, list) or not all(isinstance(each, dict) for each in value):
        raise expected("a list of objects", type(value).__name__)
    if len(value) > STARTS_MAX:
        raise ValueError(
            f"must have at most {STARTS_MAX:,} items; send the others in further requests"
        )
    return value


class StartMany(
    Operation[list[responses.StartResult]],
    route="POST /v1/starts",
    scope="act",
    response=responses.StartResults,
):
    """Start up to 1,000 runs, each as if it came alone.

    Each of the `starts` is the body of a `start`, with an `id` and without `wait_ms`, and needs that operation's
    scope. The response has a result for each, in their order. After the status 503, some may have started; send the
    request again.
    """

    starts: Annotated[Any, Kind(_check_items, list[dict[str, Any]])]
    slow = True  # The starts of one key wait for each other.
    # A token cannot name this operation, since each item is checked as a `Start`.
    is_grant = False


def item_of(op: runs.Start) -> dict[str, Any]:
    """Return a start as an item of `StartMany`."""
    request = op.to_request()
    return request.body | {name: str(value) for name, value in request.header.items()}


def request_of(item: dict[str, Any]) -> Request:
    """Return the request of the single start that an item stands for. Raises `InvalidInput`."""
    if item.get("id") is None:
        raise InvalidInput(NO_ID)
    if "wait_ms" in item:
        raise InvalidInput("a start among many cannot wait for its run; remove `wait_ms`")
    body = dict(item)
    header: dict[str, Any] = {name: body.pop(name) for name in _HEADERS if name in body}
    return Request(path=[], query={}, body=body, header=header)


def order_fields(item: dict[str, Any]) -> list[object]:
    """Return the fields of an item that decide its order; see `raftoral.registry.start_order`."""
    return [item.get(name) for name in ("id", "name", "queue", "key", "raftoral-queue-limits")]


async def start_each(
    starts: Sequence[T],
    subjects: Callable[[T], list[Hashable]],
    start: Callable[[T], Awaitable[object]],
) -> list[Exception | None]:
    """Call ``start`` for all concurrently, but in their order where they share a subject. Return each one's error.

    The error of an accepted start is None. `Unavailable` is not returned, because that start may have happened. It is
    raised once the starts in flight have ended.
    """
    import asyncio  # Imported late: it is slow to load, and the CLI does not need it.

    refusals: list[Exception | None] = [None] * len(starts)
    outages: list[Unavailable] = []
    # For each subject, the event that is set when its latest start has ended.
    latest: dict[Hashable, asyncio.Event] = {}
    # All tasks draw from this one iterator, so the starts begin in their order.
    remaining = enumerate(starts)

    async def work() -> None:
        for position, each in remaining:
            own, ended = subjects(each), asyncio.Event()
            earlier = [latest[subject] for subject in own if subject in latest]
            latest.update(dict.fromkeys(own, ended))
            try:
                for other in earlier:
                    await other.wait()
                if outages:
                    return
                await start(each)
            except Unavailable as error:
                outages.append(error)
            except Exception as error:
                refusals[position] = error
            finally:
                ended.set()

    await asyncio.gather(*(work() for _ in range(min(AT_ONCE, len(starts)))))
    if outages:
        raise outages[0]
    return refusals
