"""Serves replays and workflow diagrams from a helper process, one at a time, because they are CPU-bound.

The process (`raftoral_repl.serving`) starts on the first request, runs at low priority, and exits with its node
or after five idle minutes. It caches the last few histories, so only new events are sent to it.
"""

from __future__ import annotations

import asyncio
import inspect
import socket
import subprocess
import sys
from typing import TYPE_CHECKING, Any, Final, cast

from raftoral.codec import record_reader, unpack_record
from raftoral.errors import InvalidInput, LimitExceeded, NodeStopped, Unavailable
from raftoral.ids import GroupId, RunId
from raftoral.runtime.execution import django_support
from raftoral.runtime.execution.workers import LENGTH, framed
from raftoral.runtime.views import ReplayView, WorkflowView

if TYPE_CHECKING:
    from raftoral.registry.definition import Definition
    from raftoral.registry.loader import Loader
    from raftoral.runtime.definitions.deploying import DefinitionService
    from raftoral.runtime.history.histories import Histories
    from raftoral.runtime.visibility.lookup import Lookup

WINDOW_MAX: Final = 200
ANSWER_S: Final = 60.0
IDLE_S: Final = 300.0
_WORKFLOW: Final = record_reader(tuple[WorkflowView])
_REPLAY: Final = record_reader(tuple[ReplayView])


class Replays:
    """One node's client of the replay process. Call all methods on the node's loop."""

    def __init__(
        self, lookup: Lookup, histories: Histories, definitions: DefinitionService, loader: Loader
    ) -> None:
        self._lookup = lookup
        self._histories = histories
        self._definitions = definitions
        self._loader = loader
        self._turn = asyncio.Lock()
        self._process: _Process | None = None
        self._closed = False

    async def describe(self, name: str, version: int | None) -> WorkflowView:
        """Return a deployed version with its diagram."""
        definition = await self._definitions.find(name, version)
        async with self._turn:
            answer = await self._knowing(definition).ask("describe", str(definition))
        return cast("WorkflowView", _WORKFLOW(answer)[0])

    async def stops(
        self, run_id: str, first: int | None, last: int | None, whole: bool
    ) -> ReplayView:
        """Return a run's state after each event from ``first`` to ``last``; see `Node.stops`."""
        run = await self._lookup.show(run_id, or_copy=True)
        first = first or last or run.events
        last = last or first
        if not 0 < first <= last < first + WINDOW_MAX:
            raise InvalidInput(
                f"ask for 1 to {WINDOW_MAX} events, counted from 1, not {first} to {last}"
            )
        definition = await self._definitions.find(run.name, run.version)
        key = [str(definition), run.id, run.generation, run.started_at]
        async with self._turn:
            process = self._knowing(definition)
            (known,) = unpack_record(await process.ask("open", *key))
            while known < run.events:
                steps = await self._histories.shown(
                    GroupId(run.group), RunId(run.id), run.generation, known
                )
                if steps.generation != run.generation or not steps.events:
                    raise Unavailable(f"run {run_id} has just begun again; try again")
                (known,) = unpack_record(await process.ask("extend", steps.events, steps.times))
            answer = await process.ask("stops", first, last, whole)
        return cast("ReplayView", _REPLAY(answer)[0])

    def _knowing(self, definition: Definition) -> _Process:
        """Return a process with ``definition`` loaded. Changed code needs a new process, as modules import once."""
        if self._closed:
            raise NodeStopped("this node stops; ask another one")
        name, process = str(definition), self._process
        if process is not None and (
            process.is_over or process.known.get(name, definition) != definition
        ):
            process.close()
        if process is None or process.is_over:
            process = self._process = _Process()
        if name not in process.known:
            own, place = self._loader.own(definition.name, definition.version), ["", "", "", 1]
            if own is not None and definition.kind == "python":
                function = inspect.unwrap(own.function)
                code = function.__code__
                place = [
                    function.__module__,
                    code.co_filename,
                    function.__qualname__,
                    code.co_firstlineno,
                ]
            schemas = self._loader.schemas(definition)._asdict()
            process.tell("define", definition.encode(), schemas, *place)
            process.known[name] = definition
        return process

    def close(self) -> None:
        """Kill the replay process."""
        self._closed = True
        if self._process is not None:
            self._process.close()


class _Process:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._socket, theirs = socket.socketpair()
        self._socket.setblocking(False)
        with theirs:
            self._process = subprocess.Popen(  # noqa: S603 - runs our own module with this interpreter
                [sys.executable, "-P", "-m", "raftoral_repl.serving", str(theirs.fileno())],
                pass_fds=(theirs.fileno(),),
                stdin=subprocess.DEVNULL,
                env=django_support.environment(),
                stdout=subprocess.DEVNULL,
                process_group=0,  # So that Ctrl-C reaches only the node.
            )
        self.known: dict[str, Definition] = {}
        self._unsent = framed("path", [*map(str, sys.path)])
        self._idle = self._loop.call_later(IDLE_S, self.close)
        self._asking: asyncio.Task[bytes] | None = None

    @property
    def is_over(self) -> bool:
        return self._process.poll() is not None

    def tell(self, *record: Any) -> None:
        """Queue a message that has no response. It is sent with the next request."""
        self._unsent += framed(*record)

    async def ask(self, *record: Any) -> bytes:
        """Send a request and return the response, which is read completely even if the caller is cancelled."""
        if self._asking is not None:
            await asyncio.wait([self._asking])
        self.tell(*record)
        self._asking = asyncio.create_task(self._exchange())
        self._asking.add_done_callback(lambda done: done.cancelled() or done.exception())
        return await asyncio.shield(self._asking)

    async def _exchange(self) -> bytes:
        self._idle.cancel()
        self._idle = self._loop.call_later(IDLE_S, self.close)
        data, self._unsent = self._unsent, b""
        try:
            async with asyncio.timeout(ANSWER_S):
                await self._loop.sock_sendall(self._socket, data)
                return await self._read(*LENGTH.unpack(await self._read(LENGTH.size)))
        except TimeoutError:
            self.close()
            raise LimitExceeded(
                f"the replay takes over {ANSWER_S:g} s; use `raftoral repl`"
            ) from None
        except OSError:
            self.close()
            raise Unavailable("the process for replays has ended; try again") from None

    async def _read(self, count: int) -> bytes:
        data = bytearray()
        while len(data) < count:
            if not (part := await self._loop.sock_recv(self._socket, count - len(data))):
                raise ConnectionResetError
            data += part
        return bytes(data)

    def close(self) -> None:
        self._idle.cancel()
        self._process.kill()
        self._process.wait()
        if self._asking is None or self._asking.done():
            self._socket.close()
        else:
            self._asking.add_done_callback(lambda _: self._socket.close())
