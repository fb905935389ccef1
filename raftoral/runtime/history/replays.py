"""Serves replays and workflow diagrams from a helper process, one at a time, because they are CPU-bound.

The web console shows a run's variables after any of its events. That takes a replay of the history in the debugger,
which must not compete with the node's loop. So the node sends the work to a process (`raftoral_repl.serving`):

    define   a workflow's definition, and where to import it from    no response
    open     a run                                                   how many of its events the process has
    extend   the next page of events                                 likewise
    stops    a range of events                                       the run's state after each

The process starts on the first request, runs at low priority, and exits with its node or after five idle minutes. It
caches the last few histories, so only new events are sent to it. A further request, ``describe``, returns a workflow's
diagram. Each message is one frame: a length, and a packed record.
"""

from __future__ import annotations

import asyncio
import inspect
import socket
import subprocess
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

from raftoral import lang
from raftoral.codec import record_reader, unpack_record
from raftoral.errors import InvalidInput, LimitExceeded, NodeStopped, Unavailable, UsageError
from raftoral.ids import GroupId, RunId
from raftoral.interface.views import ReplayView, WorkflowView
from raftoral.runtime.execution.activities import django_support
from raftoral.runtime.execution.activities.processes import LENGTH, encode_frame
from raftoral.runtime.execution.replays.guard import CONVERSION_S, SCHEMA, Guard, TooSlow
from raftoral.system.platforms import import_paths, python_command

if TYPE_CHECKING:
    from raftoral.registry.definition import Definition
    from raftoral.registry.loader import Loader
    from raftoral.registry.schemas import Schemas
    from raftoral.runtime.definitions.deploying import DefinitionService
    from raftoral.runtime.history.histories import Histories
    from raftoral.runtime.visibility.lookup import Lookup

WINDOW_MAX: Final = 200
"""The maximum number of events in one `Replays.stops` request."""
RESPONSE_TIMEOUT_S: Final = 60.0
IDLE_S: Final = 300.0
_WORKFLOW: Final = record_reader(tuple[WorkflowView])
_REPLAY: Final = record_reader(tuple[ReplayView])
"""These two decode a response of the process: a tuple whose only item is the view."""


class Replays:
    """One node's client of the replay process. Call all methods on the node's loop."""

    def __init__(
        self,
        lookup: Lookup,
        histories: Histories,
        definitions: DefinitionService,
        loader: Loader,
        working_folder: str,
        guard: Guard,
    ) -> None:
        self._guard = guard
        """Runs the application's code under a time limit."""
        self._working_folder = working_folder
        self._lookup = lookup
        self._histories = histories
        self._definitions = definitions
        self._loader = loader
        self._lock = asyncio.Lock()
        """Keeps the requests of one replay together, since the process works on the run that was opened last."""
        self._process: _Process | None = None
        self._last_schemas: tuple[Definition, Schemas] | None = None
        """The cache of `_schemas`, which has one entry."""
        self._closed = False

    async def describe(self, name: str, version: int | None) -> WorkflowView:
        """Return a deployed version with its diagram."""
        definition = await self._definitions.show(name, version)
        schemas = await self._schemas(definition)
        async with self._lock:
            response = await self._process_for(definition, schemas).request(
                "describe", _name_of(definition)
            )
        return cast("WorkflowView", _WORKFLOW(response)[0])

    async def stops(
        self, run_id: str, first: int | None, last: int | None, whole: bool
    ) -> ReplayView:
        """Return a run's state after each event from ``first`` to ``last``; see `Node.stops`.

        Events are counted from 1, and the default is only the newest. With ``whole``, the values at the first
        position are truncated to 20,000 characters instead of 200.
        """
        # With `or_copy`, this node's replica will do if the run's group has no majority.
        run = await self._lookup.show(run_id, or_copy=True)
        # If only one end of the range is given, the range is that one event. `run.events` is the number of events.
        first = first or last or run.events
        last = last or first
        if not 0 < first <= last < first + WINDOW_MAX:
            raise InvalidInput(
                f"request 1 to {WINDOW_MAX} events, counted from 1, not {first} to {last}"
            )
        # `meaning_hash` is the hash of the code that the run is on. It selects among the revisions of a version.
        definition = await self._definitions.show(run.name, run.version, run.meaning_hash)
        # The process caches histories under this key. The id is not enough: a retry gives the run a new history, with
        # the next `generation` number, and a later run may reuse the id.
        key = [_name_of(definition), run.id, run.generation, run.started_at]
        schemas = await self._schemas(definition)
        async with self._lock:
            process = self._process_for(definition, schemas)
            # `loaded` is the number of events that the process has. Send it the others, page by page.
            (loaded,) = unpack_record(await process.request("open", *key))
            while loaded < run.events:
                page = await self._histories.public_page(
                    GroupId(run.group), RunId(run.id), run.generation, loaded
                )
                # The history has been replaced since the run was looked up, so the pages would not fit together.
                if page.generation != run.generation or not page.events:
                    raise Unavailable(f"run {run_id} has just started a new generation; try again")
                (loaded,) = unpack_record(await process.request("extend", page.events, page.times))
            response = await process.request("stops", first, last, whole)
        return cast("ReplayView", _REPLAY(response)[0])

    async def _schemas(self, definition: Definition) -> Schemas:
        """Return a workflow's JSON schemas. Building them may run the application's code, so it has a time limit."""
        if self._last_schemas is not None:
            cached_for, schemas = self._last_schemas
            if cached_for == definition:
                return schemas
        # The guard accounts for time by (kind of work, workflow, version).
        key = (SCHEMA, definition.name, definition.version)
        function = partial(self._loader.schemas, definition)
        try:
            # There is no run, so `run_id` is only a phrase that stands in its place.
            schemas = await self._guard.call(key, function, CONVERSION_S, run_id="its description")
        except TooSlow as error:
            raise UsageError(f"a JSON schema of {definition} {error.reason}") from None
        self._last_schemas = definition, schemas
        return schemas

    def _process_for(self, definition: Definition, schemas: Schemas) -> _Process:
        """Return a process with ``definition`` loaded. Changed code needs a new process, as modules import once."""
        if self._closed:
            raise NodeStopped("this node is stopping; use another node")
        name, process = _name_of(definition), self._process
        if process is not None:
            # A name that the process does not know yet counts as the same code.
            has_other_code = process.definitions.get(name, definition) != definition
            # `close` frees the socket and waits for the exit, so a new process is started below.
            if process.has_exited or has_other_code:
                process.close()
        if process is None or process.has_exited:
            process = self._process = _Process(self._working_folder)
        if name not in process.definitions:
            workflow = self._loader.local_workflow(definition.name, definition.version)
            # Where the process finds a Python workflow: its module, file, name and first line. These placeholders stay
            # for a workflow in Raftoral's own language, `.rwf`, and if this node lacks the function.
            location = ["", "", "", 1]
            if workflow is not None and definition.kind == "python":
                function = inspect.unwrap(workflow.function)
                code = function.__code__
                location = [
                    function.__module__,
                    code.co_filename,
                    function.__qualname__,
                    code.co_firstlineno,
                ]
            # The names of the workflow's queries. A `.rwf` workflow has them in its compiled code, `ir`.
            queries = [*workflow.queries] if workflow else []
            if definition.kind == "rwf":
                queries = [*lang.compile.interface(definition.ir).queries]
            process.send_later(
                "define", name, definition.encode(), schemas._asdict(), queries, *location
            )
            process.definitions[name] = definition
        return process

    def close(self) -> None:
        """Kill the replay process."""
        self._closed = True
        if self._process is not None:
            self._process.close()


def _name_of(definition: Definition) -> str:
    """Return a definition's name in the process.

    The code of a `.rwf` version can be replaced, and the process can hold several revisions, so its name has the code's
    hash.
    """
    return f"{definition} {definition.meaning_hash if definition.kind == 'rwf' else ''}"


class _Process:
    """The helper process and its socket. ``definitions`` holds the definitions that were sent to it, by name."""

    def __init__(self, working_folder: str) -> None:
        self._loop = asyncio.get_running_loop()
        # With `-P`, Python does not put the current folder on the import path.
        command = python_command("raftoral_repl.serving", "-P")
        self._socket, child_socket = socket.socketpair()
        self._socket.setblocking(False)
        with child_socket:
            child_socket.setblocking(True)  # Whatever `socket.setdefaulttimeout` says.
            self._process = subprocess.Popen(  # noqa: S603 - runs our own module with this interpreter
                [*command, str(child_socket.fileno())],
                pass_fds=(child_socket.fileno(),),
                stdin=subprocess.DEVNULL,
                # In a Django project, the process needs its settings to import the application.
                env=django_support.environment(),
                stdout=subprocess.DEVNULL,
                process_group=0,  # So that Ctrl-C reaches only the node.
            )
        self.definitions: dict[str, Definition] = {}
        self._unsent = encode_frame("path", import_paths(working_folder))
        """The frames for the next exchange. The first tells the process where to import the application from."""
        self._idle_timer = self._loop.call_later(IDLE_S, self.close)
        self._request_task: asyncio.Task[bytes] | None = None

    @property
    def has_exited(self) -> bool:
        return self._process.poll() is not None

    def send_later(self, *record: Any) -> None:
        """Queue a message that has no response. It is sent with the next request."""
        self._unsent += encode_frame(*record)

    async def request(self, *record: Any) -> bytes:
        """Send a request and return the response, which is read completely even if the caller is cancelled."""
        # A cancelled caller may have left its request in flight. Its response must not be taken for this one's.
        if self._request_task is not None:
            await asyncio.wait([self._request_task])
        self.send_later(*record)
        self._request_task = asyncio.create_task(self._exchange())
        # Retrieve the exception, so that asyncio does not log it if the caller was cancelled.
        self._request_task.add_done_callback(lambda done: done.cancelled() or done.exception())
        return await asyncio.shield(self._request_task)

    async def _exchange(self) -> bytes:
        """Send the queued messages and read one response. Kills the process on a timeout or a socket error."""
        self._idle_timer.cancel()
        self._idle_timer = self._loop.call_later(IDLE_S, self.close)
        data, self._unsent = self._unsent, b""
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                await self._loop.sock_sendall(self._socket, data)
                (length,) = LENGTH.unpack(await self._read(LENGTH.size))
                return await self._read(length)
        except TimeoutError:
            self.close()
            raise LimitExceeded(
                f"the replay takes over {RESPONSE_TIMEOUT_S:g} s; use `raftoral repl`"
            ) from None
        except OSError:
            self.close()
            raise Unavailable("the replay process has exited; try again") from None

    async def _read(self, count: int) -> bytes:
        data = bytearray()
        while len(data) < count:
            if not (part := await self._loop.sock_recv(self._socket, count - len(data))):
                raise ConnectionResetError
            data += part
        return bytes(data)

    def close(self) -> None:
        self._idle_timer.cancel()
        self._process.kill()
        self._process.wait()
        # Killing the process makes a request in flight fail. It still uses the socket until then, so close that
        # afterwards.
        if self._request_task is None or self._request_task.done():
            self._socket.close()
        else:
            self._request_task.add_done_callback(lambda _: self._socket.close())
