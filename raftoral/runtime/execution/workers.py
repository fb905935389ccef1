"""A pool of worker processes for CPU-bound activities, started on demand.

A worker is the same interpreter running `raftoral.runtime.execution.worker`. It runs one job at a time, and is
reused for later jobs.

Invariants:

- Only plain bytes cross the process boundary.
- Cancelling a job kills its process, since nothing else can stop a computation.
- A worker never outlives its node.

`concurrent.futures.ProcessPoolExecutor` is unsuitable: it pickles arguments and results, imports the main module
again in each process, and cannot kill a single job.
"""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
from collections import deque
from struct import Struct
from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import pack, pack_record, unpack, unpack_record
from raftoral.convert import EXACT_VALUES
from raftoral.errors import CorruptionError
from raftoral.replay.history import EVENT_BYTES_MAX
from raftoral.runtime.execution import django_support
from raftoral.runtime.execution.results import respond

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.replay.context import ActivityContext, Pulse
    from raftoral.replay.effects import Invocation
    from raftoral.values import Value

IDLE_S: Final = 60.0
"""How long an idle worker is kept."""

MAIN: Final = "__raftoral_main__"
"""The name under which a worker imports the node's ``__main__`` module."""

MESSAGE_BYTES_MAX: Final = 2 * EVENT_BYTES_MAX
LENGTH: Final = Struct(">I")


def encode_frame(*record: object) -> bytes:
    """Encode a length-prefixed message between a node and a worker."""
    data = pack_record(record)
    return LENGTH.pack(len(data)) + data


class Job:
    """One attempt for a worker to run. ``done`` is called once, unless the job is cancelled.

    If the worker cannot call the function, ``refused`` is called instead, with the reason. ``trace`` is the
    formatted traceback if the activity raised.

    ``request`` is the message from `request_of`. ``pulse`` receives the activity's heartbeats. ``on_start`` is
    called when a worker takes the job. ``done`` receives a success flag, and the result or failure.
    """

    __slots__ = ("done", "on_start", "pulse", "refused", "request", "trace", "worker")

    def __init__(
        self,
        request: bytes,
        pulse: Pulse,
        on_start: Callable[[], None],
        done: Callable[[bool, Value], None],
        refused: Callable[[str], None],
    ) -> None:
        self.request = request
        self.pulse = pulse
        self.on_start = on_start
        self.done = done
        self.refused = refused
        self.trace = ""
        self.worker: _Worker | None = None


def request_of(
    function: Callable[..., Any], call: Invocation, context: ActivityContext, *, typed: bool
) -> bytes:
    """Encode the message that requests an attempt. Raises an error for arguments that cannot be serialized.

    If ``typed`` is set, the result is checked against the function's return type.
    """
    module = function.__module__
    file = getattr(sys.modules.get(module), "__file__", None) if module == "__main__" else None
    values = context.rules.values
    plain = [values.encode([*call.args], "args"), values.encode(dict(call.kwargs), "kwargs")]
    heartbeat = EXACT_VALUES.encode(context.last_heartbeat)
    rules = [context.rules.number, values is EXACT_VALUES]
    results = context.pulse.results
    return encode_frame(
        "run",
        None if results is None else results.incarnation,
        [module, file or "", function.__qualname__],
        [call.activity, [[name, [*each]] for name, each in (call.errors or {}).items()], typed],
        pack(plain, floats=True, names=("args", "kwargs")),
        [context.run_id, context.generation, context.path, context.attempt, context.epoch],
        pack([heartbeat, context.idempotency_key, *rules], floats=True),
    )


class Workers:
    """A node's pool of at most ``size`` workers. All methods must be called on the node's loop."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[Job] = deque()
        self._workers: set[_Worker] = set()
        self._idle: list[_Worker] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._closed = False

    def run(self, job: Job) -> None:
        """Run ``job`` as soon as a worker is free."""
        self._waiting.append(job)
        self._assign()

    def request_stop(self, job: Job) -> None:
        """Notify the job's activity that it is cancelled. It may still keep running."""
        if job.worker is not None:
            job.worker.send(encode_frame("cancel"))

    def cancel(self, job: Job) -> None:
        """Abandon a job and kill its process. `done` is not called."""
        if job in self._waiting:
            self._waiting.remove(job)
        elif job.worker is not None:
            worker, job.worker = job.worker, None
            worker.job = None
            worker.kill()

    def close(self) -> None:
        """Kill all workers."""
        self._closed = True
        self._waiting.clear()
        for worker in list(self._workers):
            worker.job = None
            worker.kill()
            worker.process.wait()

    # -------------------------------------------------------------- called by workers
    def _assign(self) -> None:
        """Give waiting jobs to idle workers, and start another worker if the pool has room."""
        while self._waiting and not self._closed:
            if self._idle:
                self._idle.pop().begin(self._waiting.popleft())
            elif len(self._workers) < self._size:
                worker = _Worker(self, self._loop)
                self._workers.add(worker)
                self.spawn(worker.connect())
                return  # The worker calls `free` when it is ready.
            else:
                return

    def spawn(self, work: Any) -> None:
        """Run a coroutine as a task, and keep a reference until it finishes."""
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def free(self, worker: _Worker) -> None:
        """Mark a worker as ready for its next job."""
        self._idle.append(worker)
        self._assign()

    def remove_idle(self, worker: _Worker) -> None:
        """Stop assigning jobs to a worker."""
        if worker in self._idle:
            self._idle.remove(worker)

    def lost(self, worker: _Worker) -> None:
        """Clean up after a worker whose connection has closed."""
        self.remove_idle(worker)
        if not self._closed:
            self.spawn(self._reap(worker))

    async def _reap(self, worker: _Worker) -> None:
        """Wait for a lost worker's process to exit, and fail its job with ``ProcessDied``."""
        code = await self._loop.run_in_executor(None, worker.process.wait)
        self._workers.discard(worker)
        job, worker.job = worker.job, None
        if job is None and not worker.ready and self._waiting:
            # Otherwise we would respawn forever a process that cannot start.
            job = self._waiting.popleft()
        if job is not None:
            job.worker = None
            cause = f"by signal {-code}" if code < 0 else f"with code {code}"
            job.done(False, ["ProcessDied", f"the process of the activity ended {cause}", {}])
        self._assign()


class _Worker(asyncio.Protocol):
    """One worker process and the connection to it."""

    def __init__(self, workers: Workers, loop: asyncio.AbstractEventLoop) -> None:
        self.job: Job | None = None
        self.ready = False
        self._workers = workers
        self._loop = loop
        self._socket, child_socket = socket.socketpair()
        with child_socket:
            self.process = subprocess.Popen(  # noqa: S603 - this interpreter, on our own module
                [
                    sys.executable,
                    "-m",
                    "raftoral.runtime.execution.worker",
                    str(child_socket.fileno()),
                ],
                pass_fds=(child_socket.fileno(),),
                stdin=subprocess.DEVNULL,
                env=django_support.environment(),
                # So that Ctrl-C reaches only the node, which then stops its workers.
                start_new_session=True,
            )
        self._transport: asyncio.Transport | None = None
        self._buffer = bytearray()
        self._idle: asyncio.TimerHandle | None = None

    async def connect(self) -> None:
        """Open the connection to the process."""
        self._socket.setblocking(False)
        try:
            await self._loop.create_connection(lambda: self, sock=self._socket)
        except OSError:
            self._workers.lost(self)

    def begin(self, job: Job) -> None:
        """Send ``job`` to the process."""
        if self._idle is not None:
            self._idle.cancel()
        self.job, job.worker = job, self
        job.on_start()
        self.send(job.request)

    def send(self, message: bytes) -> None:
        """Send a message. If the process is gone, the message is dropped and its job fails later."""
        if self._transport is not None:
            self._transport.write(message)

    def kill(self) -> None:
        """Kill the process."""
        self.process.kill()
        if self._transport is not None:
            self._transport.abort()
        else:
            self._socket.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the import paths to the process, which responds when it is ready."""
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self.send(encode_frame("path", sys.path))

    def connection_lost(self, exc: Exception | None) -> None:
        """Report the lost worker to the pool."""
        self._transport = None
        self._workers.lost(self)

    def data_received(self, data: bytes) -> None:
        """Parse and handle the messages from the process."""
        self._buffer += data
        while len(self._buffer) >= LENGTH.size:
            (length,) = LENGTH.unpack_from(self._buffer)
            end = LENGTH.size + length
            if length > MESSAGE_BYTES_MAX:
                self.kill()
                return
            if len(self._buffer) < end:
                return
            message = bytes(self._buffer[LENGTH.size : end])
            del self._buffer[:end]
            try:
                self._handle(*unpack_record(message))
            except (CorruptionError, TypeError, ValueError):
                self.kill()
                return

    def _handle(self, kind: str, *fields: Any) -> None:
        """Handle a message from the process. After ``ready``, ``done`` or ``refused``, the worker is free."""
        if kind == "beat":
            if self.job is not None:
                self.job.pulse.beat(fields[0])
            return
        if kind == "result":
            if self.job is not None:
                self._workers.spawn(self._respond(self.job, *fields))
            return
        if kind == "trace":
            if self.job is not None:
                self.job.trace = fields[0].decode("utf-8", "replace")
            return
        if kind in ("done", "refused") and self.job is not None:
            job, self.job = self.job, None
            job.worker = None
            if kind == "refused":
                job.refused(fields[0])
            else:
                job.done(bool(fields[0]), unpack(fields[1]))
        self.ready = True
        # Retire a worker that refused: it keeps its imported code, whereas a new one reads the files again.
        self._idle = self._loop.call_later(0.1 if kind == "refused" else IDLE_S, self.retire)
        self._workers.free(self)

    async def _respond(self, job: Job, data: bytes, function: str | None) -> None:
        """Convert a result to or from its stored form for the process, and send it back if the job still runs."""
        assert job.pulse.results is not None, "a job without it has none in its worker either"
        response = await respond(job.pulse.results, data, function)
        if self.job is job:
            self.send(encode_frame("result", *response))

    def retire(self) -> None:
        """Close the connection of an idle worker, which makes its process exit."""
        if self.job is None and self._transport is not None:
            self._workers.remove_idle(self)
            self._transport.close()
