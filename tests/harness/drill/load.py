"""The clients of the drill: each starts a run, waits for its end, and starts the next."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import count
from typing import TYPE_CHECKING, Any

from raftoral import AsyncClient
from raftoral.errors import Unavailable
from tests.harness.drill import app
from tests.harness.drill.ledger import kind_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from tests.harness.drill.ledger import Ledger


@dataclass(frozen=True)
class Stream:
    """Clients that start one kind of run, whose step takes ``seconds``, and ``rest`` in between.

    With ``held`` they pause each run for so many seconds, while it has all it needs to continue.
    """

    kind: str
    clients: int
    seconds: float
    rest: float = 0.0
    held: float = 0.0


class Caller:
    """A client that writes to the ledger, and repeats a call as long as the cluster is unavailable."""

    def __init__(self, client: AsyncClient, ledger: Ledger) -> None:
        self.client = client
        self.repeated = 0
        self._ledger = ledger

    async def insist(self, method: Callable[..., Awaitable[Any]], *args: Any, **more: Any) -> Any:
        """Return the result of a call that is safe to repeat."""
        while True:
            with suppress(Unavailable):
                return await method(*args, **more)
            self.repeated += 1
            await asyncio.sleep(0.5)

    async def start(self, run: str, seconds: float = 0.0, *, waits: bool = False) -> None:
        """Start a run."""
        queue = app.RUNS.name if kind_of(run) == "queued" else None
        given = app.input_of(run, seconds, waits=waits)
        await self.insist(self.client.start_run, app.job.name, given, id=run, queue=queue)
        self._ledger.write("acknowledged", run)

    async def signal(self, run: str) -> None:
        """Send the signal that a run waits for."""
        await self.insist(self.client.signal, run, "go", id="go")

    async def hold(self, run: str) -> None:
        """Pause a run and then signal it, so that only the pause keeps it from its step."""
        await self.insist(self.client.pause, run, request="hold")
        self._ledger.write("paused", run)
        await self.signal(run)

    async def resume(self, run: str, request: str = "resume") -> None:
        """Resume a run."""
        self._ledger.write("resuming", run)
        await self.insist(self.client.resume, run, request=request)


class Load:
    """All clients, on one cluster after the other."""

    def __init__(self, streams: list[Stream], ledger: Ledger) -> None:
        self._streams = streams
        self._ledger = ledger
        self._numbers = count()
        self._callers: list[Caller] = []

    @property
    def repeated(self) -> int:
        """How often a client got `Unavailable`, and called again."""
        return sum(each.repeated for each in self._callers)

    @asynccontextmanager
    async def on(self, urls: list[str]) -> AsyncIterator[None]:
        """Keep the load up during the body; then cut long steps short, and wait for the last runs."""
        over, hurry = asyncio.Event(), self._ledger.path.with_name("hurry")
        async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
            callers = []
            for first in range(len(urls)):
                client = AsyncClient(urls[first:] + urls[:first])
                callers.append(Caller(await stack.enter_async_context(client), self._ledger))
            self._callers += callers
            for stream in self._streams:
                for number in range(stream.clients):
                    delay = number * stream.seconds / stream.clients
                    tasks.create_task(self._client(stream, callers, delay, over))
            yield
            over.set()
            hurry.touch()
        hurry.unlink()

    async def _client(
        self, stream: Stream, callers: list[Caller], delay: float, over: asyncio.Event
    ) -> None:
        await _rest(delay, over)
        while not over.is_set():
            number = next(self._numbers)
            caller, run = callers[number % len(callers)], f"{stream.kind}-{number}"
            await caller.start(run, stream.seconds, waits=bool(stream.held))
            if stream.held:
                await caller.hold(run)
                await _rest(stream.held, over)
                await caller.resume(run)
            while True:
                view = await caller.insist(caller.client.wait, run, or_parked=True)
                if view.ended or view.blocked:
                    break
            await _rest(stream.rest, over)


async def _rest(seconds: float, over: asyncio.Event) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await over.wait()
