"""The project's one node: a server where `node.start()` is called, and a client everywhere else."""

from __future__ import annotations

import asyncio
import logging
import threading
from typing import TYPE_CHECKING, Any

from raftoral.api.embedded import BlockingNode
from raftoral.django import project, recording
from raftoral.errors import Unavailable
from raftoral.runtime.blocking import BlockingRun
from raftoral.runtime.runs import Run

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine

log = logging.getLogger("raftoral.django")


class ProjectNode(BlockingNode):
    """A `BlockingNode` with the project's settings and registry, which are read at its first use."""

    def __init__(self) -> None:
        self._configuring = threading.RLock()
        self._serves = False

    def __getattr__(self, name: str) -> Any:
        """Finish the construction when one of its attributes is first needed."""
        if name.startswith("__") or name not in ("node", *_STATE):
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        with self._configuring:
            if "node" not in vars(self):
                made = BlockingNode(project.registry(), **{**project.options(), "role": "client"})
                made._deferred = True  # noqa: SLF001 - its state becomes that of this object
                vars(self).update(vars(made))
        return vars(self)[name]

    def start(self, workflow: Any = None, /, *args: Any, **options: Any) -> Any:
        """Make this process a server; or, with a workflow, start a run. See `Node.start`."""
        if workflow is not None:
            return super().start(workflow, *args, **options)
        if not self._serves:
            self.stop()
            self.node.role = project.configured().get("role")
            if self.node.config.data is None:
                log.warning(
                    'RAFTORAL has no "data" folder, so runs are lost when this process ends'
                )
        elif self._is_forked():
            return super().start()
        try:
            super().start()
        except BaseException:
            if not self._serves:
                self.stop()
            raise
        self._serves = True
        return self

    def stop(self) -> None:
        """Stop the node. Later calls are those of a client."""
        super().stop()
        self.node.role, self._serves, self._deferred = "client", False, True

    def start_run(self, workflow: Any, input: Any = None, **options: Any) -> BlockingRun[Any]:
        """Start a run; see `Node.start_run`. Inside of `record_starts` it is only recorded."""
        if (recorded := recording.current()) is None:
            return super().start_run(workflow, input, **options)
        start = recording.checked(workflow, input, options.get("id"), options.get("version"))
        recorded.starts.append(start)
        return BlockingRun(self, Run(self.node, start.id, Any))

    def _wait(self, work: Coroutine[Any, Any, Any]) -> Any:
        if not self._serves and self.node.config.data is None:
            work.close()
            raise Unavailable(
                'this process has not called `node.start()`, and RAFTORAL has no "data" folder through which it '
                "could reach a server"
            )
        return super()._wait(work)


_STATE = frozenset(vars(BlockingNode()))

node: BlockingNode = ProjectNode()


def with_lifespan(application: Callable[..., Awaitable[None]]) -> Callable[..., Awaitable[None]]:
    """Return an ASGI application that starts the node with the server, and stops it gracefully.

    For `asgi.py`: Django does not implement the lifespan protocol, and uvicorn skips `atexit` on SIGTERM.
    """

    async def wrapped(scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "lifespan":
            await application(scope, receive, send)
            return
        for phase, work in (("startup", node.start), ("shutdown", node.stop)):
            await receive()
            try:
                await asyncio.to_thread(work)
            except Exception as error:
                await send({"type": f"lifespan.{phase}.failed", "message": str(error)})
                return
            await send({"type": f"lifespan.{phase}.complete"})

    return wrapped
