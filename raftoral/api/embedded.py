"""`Node` and `BlockingNode` as applications use them: the member of a cluster and its HTTP API.

Owns the server of an embedded node, and the ASGI application for those that have a server of their own.
Below it are `raftoral.api.workers`, for several processes with one data folder, and the member itself,
`raftoral.runtime.node.Node`, which knows no HTTP and no other process. Starlette, uvicorn and httpx are
imported when they are needed, so that a node without HTTP starts as fast as before.
"""

from __future__ import annotations

import asyncio
import atexit
import functools
import os
import threading
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar, cast, overload

from raftoral.api.roles import Startup, startup
from raftoral.api.workers import SharedNode
from raftoral.errors import NodeStopped, UsageError
from raftoral.runtime import node as member
from raftoral.runtime.blocking import BlockingCalls, blocking, with_arguments
from raftoral.runtime.execution.threads import loop_in_thread
from raftoral.transport.unix import UNIX

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Coroutine
    from types import TracebackType
    from typing import Self

    from starlette.applications import Starlette

    from raftoral.registry.app import Registry
    from raftoral.replay.effects import Workflow
    from raftoral.runtime.blocking import BlockingRun
    from raftoral.runtime.config import NodeConfig

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")


class Node(SharedNode):  # noqa: D101
    __doc__ = member.Node.__doc__
    grpc_address = ""
    _serving: AsyncExitStack | None = None

    async def _serve(self) -> str:
        await super()._serve()
        self._serving = AsyncExitStack()
        if self.config.grpc:
            from raftoral.api import grpc

            self.grpc_address = await self._serving.enter_async_context(
                grpc.serve(member.Local(self))
            )
        if not self.config.http:
            return ""
        from raftoral.api.connections import Https
        from raftoral.api.server import listener_at, serve

        config = self.config
        if not config.http.startswith(UNIX):
            config.check_trust(config.http)
        files = config.https_files
        https = Https(files) if files else None
        trust = "user" if config.dev and config.trust == "none" else config.trust
        # Bound before the node starts, so that a taken port is reported before anything is written.
        # Served from the beginning, so that a node that has to wait can say for what.
        sock = listener_at(self.config.http, insecure=config.insecure or config.https)
        host, _, _ = self.config.http.rpartition(":")
        self.url = await self._serving.enter_async_context(
            serve(
                member.Local(self),
                host,
                sock=sock,
                trust=trust,
                origins=config.origins,
                https=https,
            )
        )
        return "" if self.url.startswith(UNIX) else f"{host}:{self.url.rpartition(':')[2]}"

    async def _unserve(self) -> None:
        serving, self._serving = self._serving, None
        if serving is not None:
            await serving.aclose()
        await super()._unserve()

    def asgi(self) -> Starlette:
        """Return the HTTP API as an ASGI application: ``app.mount("/raftoral", node.asgi())``.

        Each caller needs a token, whatever ``trust`` says. The node has to be started too, for example by `lifespan`.
        """
        from raftoral.api.app import application

        return application(self, mounted=True, origins=self.config.origins)

    @asynccontextmanager
    async def lifespan(self, _app: object = None) -> AsyncIterator[None]:
        """Run the node as long as an application: ``FastAPI(lifespan=node.lifespan)``."""
        async with self:
            yield


def _like(
    model: Callable[Concatenate[Any, P], None],
) -> Callable[[Callable[..., None]], Callable[Concatenate[Any, P], None]]:
    """Give a method that forwards its arguments the signature of ``model``, for `help` and type checkers."""
    return functools.wraps(model, assigned=())


class BlockingNode(BlockingCalls):
    """A member of a cluster: ``with BlockingNode(registry, data="./data") as node: ...``.

    For applications without an event loop, such as Flask and Django.
    Owns a loop in a thread of its own, where async activities run and the HTTP API is served. Its methods
    may be called from any thread but that one. If the interpreter ends before `stop`, the node stops then.
    """

    __doc__ = with_arguments(__doc__, Node)
    node: Node

    @_like(Node.__init__)
    def __init__(self, *args: Any, **options: Any) -> None:
        self.node = Node(*args, **options)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._process = os.getpid()
        self._deferred = False
        """Whether the node is to start with the first call."""
        self._starting: dict[int, threading.Lock] = {}
        """One lock for each process, because a fork may happen while it is held."""

    # -------------------------------------------------------------- life
    @overload
    def start(self, workflow: None = None, /) -> Self: ...
    @overload
    def start(
        self, workflow: Workflow[Any, R], /, *args: Any, **options: Any
    ) -> BlockingRun[R]: ...
    @overload
    def start(self, workflow: str, /, *args: Any, **options: Any) -> BlockingRun[Any]: ...
    def start(
        self, workflow: str | Workflow[Any, Any] | None = None, /, *args: Any, **options: Any
    ) -> Self | BlockingRun[Any]:
        """Start the node, or a run of a workflow; see `Node.start`."""
        if workflow is not None or args or options:
            return super().start(cast("Any", workflow), *args, **options)
        with self._lock():
            if self._loop is not None and not self._is_forked():
                raise UsageError("this node is already started")
            how = startup()
            if how.client:
                self.node.role = "client"
            elif self.node.role is not None:
                how = Startup(deferred=how.deferred and self.node.role == "client")
            self.node.command, self._deferred = how.command, how.deferred
            if not how.deferred:
                self._begin()
        return self

    def _is_forked(self) -> bool:
        """Return whether this process has the node from its parent, which runs on there and not here."""
        return self._process != os.getpid() and self._loop is not None

    def _lock(self) -> threading.Lock:
        return self._starting.setdefault(os.getpid(), threading.Lock())

    def _begin(self) -> None:
        self._loop, self._thread = loop_in_thread("raftoral-application")
        try:
            asyncio.run_coroutine_threadsafe(self.node.start(), self._loop).result()
        except BaseException:
            self._end_thread()
            raise
        self._process, self._deferred = os.getpid(), False
        atexit.register(self._end, self._process)

    def stop(self) -> None:
        """Stop the node. Runs continue elsewhere, or here after the next start."""
        atexit.unregister(self._end)
        self._deferred = False
        if self._loop is not None and not self._is_forked():
            self._wait(self.node.stop())
            self._end_thread()

    def _end(self, process: int) -> None:
        """Stop with the interpreter. A process that was forked from this one has no node to stop."""
        if os.getpid() == process:
            self.stop()

    def _end_thread(self) -> None:
        loop, thread = self._loop, self._thread
        self._loop = self._thread = None
        assert loop is not None
        assert thread is not None
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()

    @property
    def id(self) -> int:
        """This node's number in the cluster."""

        async def number() -> int:
            return self.node.id

        return self._wait(number())

    @property
    def url(self) -> str:
        """Where the HTTP API is, for `raftoral --node` and clients; empty if there is none."""
        return self.node.url

    @property
    def grpc_address(self) -> str:
        """Where gRPC is served; empty if it is not."""
        return self.node.grpc_address

    @property
    def registry(self) -> Registry:
        """The application's workflows and activities."""
        return self.node.registry

    @property
    def config(self) -> NodeConfig:
        """The settings of the node."""
        return self.node.config

    def _wait(self, work: Coroutine[Any, Any, T]) -> T:
        if (self._deferred and threading.current_thread() is not self._thread) or self._is_forked():
            try:
                with self._lock():
                    if self._deferred or self._is_forked():
                        self._begin()
            except BaseException:
                work.close()
                raise
        if self._loop is None or threading.current_thread() is self._thread:
            work.close()
            if self._loop is None:
                raise NodeStopped(
                    "this node is not running; use it inside `with BlockingNode(...)`"
                )
            raise UsageError("an async activity must not block its loop: use a `Node` there")
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    schemas = blocking(Node.schemas)
    leave = blocking(Node.leave)
    check_certificate = blocking(Node.check_certificate)
    failed = blocking(Node.failed)
