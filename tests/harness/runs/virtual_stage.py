"""One whole node in virtual time: the real engine behind the real facade, on one loop, with a disk in memory."""

from __future__ import annotations

import asyncio
import itertools
import selectors
import threading
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from random import Random

from raftoral import DefinitionRefused, NodeStopped, Unavailable
from raftoral.ids import NodeId
from raftoral.kv import MemoryKeyValue
from raftoral.runtime.engine import Engine
from raftoral.runtime.environment import Environment
from raftoral.runtime.node import Node
from raftoral.storage.memory import MemoryDisk, MemoryNodeStore
from raftoral.transport.base import Local
from tests.harness.sim.stack.process import Unwatched
from tests.transport.memory import MemoryNetwork

EPOCH_MS = 1_700_000_000_000
TURN_S = 1e-5
"""The time that an iteration of the loop takes."""
TURNS_MAX = 50_000


class Spinning(BaseException):
    """The loop iterates without ever waiting, or waits without a timer."""


class _JumpingSelector(selectors.SelectSelector):
    now = 0.0
    turns = 0

    def select(self, timeout=None):
        self.turns = 0 if timeout else self.turns + 1
        if timeout is None or self.turns > TURNS_MAX:
            self.turns = 0
            raise Spinning
        self.now += timeout or TURN_S
        return []


class JumpingLoop(asyncio.SelectorEventLoop):
    """A loop that jumps to its next timer. Unlike `tests.virtual`, it makes no system call and uses no executor."""

    def __init__(self):
        self._jumping = _JumpingSelector()
        super().__init__(self._jumping)

    def time(self):
        """Return the virtual time in seconds."""
        return self._jumping.now

    def _write_to_self(self):
        pass

    def run_in_executor(self, _executor, function, *args):
        """Call the function on the loop."""

        async def inline():
            return function(*args)

        return self.create_task(inline())


class _Killed(BaseException):
    """Ends a thread of a node that is gone."""


class LockstepThreads:
    """Threads for plain activities that run only while the loop waits for them, so that stories are repeatable."""

    def __init__(self, loop):
        self._loop = loop
        self._loop_turn = threading.Semaphore(0)
        self._local = threading.local()
        self._turns = {}
        """The semaphore of each live thread, as an ordered set."""
        self._closed = False

    def submit(self, _activity, work, *args):
        """Run ``work`` in a new thread, from the next iteration of the loop."""
        future, turn = Future(), threading.Semaphore(0)

        def main():
            self._local.turn = turn
            turn.acquire()
            try:
                if not self._closed and future.set_running_or_notify_cancel():
                    future.set_result(work(*args))
            finally:
                del self._turns[turn]
                self._loop_turn.release()

        self._turns[turn] = None
        threading.Thread(target=main, daemon=True).start()
        self._loop.call_soon(self._switch_to, turn)
        return future

    def is_full(self, _activity):
        """Return False: every call has its own thread."""
        return False

    def serve(self, attempts):
        """Run the plain activities of an `Attempts`."""
        attempts.threads.pools, settle = self, attempts.settle_part
        attempts.settle_part = lambda *part: self.blocking(settle(*part))

    @property
    def is_current(self):
        """Whether the calling thread is one of these."""
        return hasattr(self._local, "turn")

    @property
    def is_busy(self):
        """Whether any thread is alive."""
        return bool(self._turns)

    def _switch_to(self, turn):
        if turn in self._turns:
            turn.release()
            self._loop_turn.acquire()

    def _suspend(self, arrange):
        """Let the loop run until it calls the function that ``arrange`` gets."""
        if not self._closed:
            arrange(partial(self._switch_to, self._local.turn))
            self._loop_turn.release()
            self._local.turn.acquire()
        if self._closed:
            raise _Killed

    def sleep(self, seconds):
        """Block the calling thread in virtual time."""
        self._suspend(partial(self._loop.call_later, seconds))

    def blocking(self, future):
        """Return ``future``, changed so that a thread can wait for its result."""

        def result():
            if not future.done() and self.is_current:
                self._suspend(
                    lambda wake: future.add_done_callback(lambda _: self._loop.call_soon(wake))
                )
            return Future.result(future)

        future.result = result
        return future

    def close(self):
        """End all threads, as the end of their process would."""
        self._closed = True
        for turn in [*self._turns]:
            self._switch_to(turn)


class _Node(Node):
    """The facade of an engine on the caller's loop."""

    def __init__(self, registry, unique, **settings):
        super().__init__(registry, **settings)
        self._unique = unique

    async def _call(self, work):
        return await asyncio.ensure_future(work)


class VirtualStage:
    """A `tests.harness.runs.stage.Stage` with one node. It is also that node's clock."""

    slack_ms = 50

    def __init__(self):
        self._loop = JumpingLoop()
        self._disk = MemoryDisk()
        self._random = Random(0)
        self._ids = itertools.count()
        self._threads = None
        self.monotonic = self.boottime = self._loop.time
        self.node = None

    def run(self, main):
        """Run ``main``, then discard the node. Return the errors that escaped to the loop."""
        loop, escaped = self._loop, []

        def note(_loop, context):
            if not isinstance(context.get("exception"), NodeStopped | Unavailable | None):
                escaped.append(f"{context['message']}: {context['exception']!r}")

        loop.set_exception_handler(note)
        try:
            loop.run_until_complete(main)
        except Spinning:
            escaped.append("the loop spins")
        finally:
            loop.set_exception_handler(lambda *_: None)
            with suppress(Spinning):
                loop.run_until_complete(self._discard())
            loop.close()
        return escaped

    async def _discard(self):
        if self.node is not None and self.node._engine is not None:
            await self._stop_engine()
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        await asyncio.sleep(0.01)

    def now(self):
        """Return the wall time in milliseconds."""
        return EPOCH_MS + int(self._loop.time() * 1000)

    wall = now

    def block(self, seconds):
        """Sleep in the thread of a plain activity."""
        self._threads.sleep(seconds)

    def _unique(self):
        return f"u{next(self._ids)}"

    async def start(self, registry, **settings):
        """Start a node on the disk."""
        node = _Node(registry, self._unique, groups=2, **settings)
        wire = MemoryNetwork(self.now).transport(Local("", NodeId(0), ""), node.config.listen)
        wire.names_changed = lambda: None
        store = partial(MemoryNodeStore, self._disk, clock=self._loop.time)
        machine = Environment(
            self, self._random.randrange, self._unique, Unwatched(1e6), wire, store
        )
        engine = Engine(node.config, registry, self._loop, machine)
        self._threads = LockstepThreads(self._loop)
        self._threads.serve(engine._attempts)
        try:
            await engine.start()
        except DefinitionRefused:
            await engine.stop()
            raise
        node._engine = engine
        self.node = node

    async def stop(self, *, crash):
        """Stop the node. After a crash, its remaining writes go to a disk that nothing reads."""
        if crash:
            old, self._disk = self._disk, MemoryDisk()
            self._disk.pairs = MemoryKeyValue(old.pairs.items())
            self._disk._undo = [*old._undo]
            self._disk.crash()
            self._threads.close()
        else:
            await self.node._engine.wind_down()
        await self._stop_engine()

    async def _stop_engine(self):
        engine, self.node._engine = self.node._engine, None
        self._threads.close()
        await engine.stop()

    def stored(self):
        """Return the bytes on the disk."""
        return b"".join(repr(item).encode() for item in self._disk.pairs.scan(b""))
