"""Implementations of `ResultAccess`, for activities that store a copy of their result outside the history.

``seal`` converts a serialized result to the form to store, with a one-byte prefix that says whether it is
encrypted, and ``open`` reverses that. ``function`` is the qualified name of the function that returned the result.
``incarnation`` distinguishes a run from earlier and later runs with the same id.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import pack, unpack_trusted
from raftoral.errors import CodecFailed
from raftoral.machines import lineage
from raftoral.replay.failures import as_error, failure_of
from raftoral.replay.packing import pack_result

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.registry.loader import Loader
    from raftoral.replay.context import ResultAccess
    from raftoral.replay.waits import ComputeWait
    from raftoral.runtime.execution.attempts import Attempts
    from raftoral.runtime.execution.driver import CachedRun

_PLAIN: Final = b"p"
_SEALED: Final = b"s"


def completed_future(data: bytes) -> Future[bytes]:
    """Return a future that already has its result."""
    future: Future[bytes] = Future()
    future.set_result(data)
    return future


class PlainResults:
    """`ResultAccess` for a run that is not encrypted."""

    __slots__ = ("__weakref__", "incarnation")

    def __init__(self, incarnation: str) -> None:
        self.incarnation = incarnation

    def is_awaited(self) -> bool:
        """Return True: this class does not track whether the step is still open."""
        return True

    def seal(self, data: bytes, function: str) -> Future[bytes]:
        """Return a packed result behind a prefix that marks it as plaintext."""
        return completed_future(_PLAIN + data)

    def open(self, stored: bytes) -> Future[bytes]:
        """Strip the prefix that `seal` added. Raises `CodecFailed` if the result is not plaintext."""
        if not stored.startswith(_PLAIN):
            raise CodecFailed("the stored result of this step is encrypted, and its run is not")
        return completed_future(stored[1:])


class NodeResults(PlainResults):
    """`ResultAccess` on the node that owns the run. Created on the node's loop, and usable from any thread."""

    __slots__ = ("_attempts", "_cached", "_loader", "_loop", "_vault", "_wait")

    def __init__(
        self, cached: CachedRun, wait: ComputeWait, loader: Loader, attempts: Attempts
    ) -> None:
        self.incarnation = lineage.of_run(cached.core.run)
        self._cached, self._wait, self._loader, self._vault = cached, wait, loader, cached.vault
        self._attempts, self._loop = attempts, attempts.loop

    def is_awaited(self) -> bool:
        """Return whether the run's replay is still waiting for this step."""
        replay = self._cached.core.replay
        wait = None if replay is None else replay.waits.get(self._wait.path)
        return getattr(wait, "effect", None) is self._wait.effect

    def seal(self, data: bytes, function: str) -> Future[bytes]:
        """Return a packed result in the form to store: encrypted if the run is.

        For an activity that was called by name, first check the result against the workflow's declared type.
        """
        effect, definition = self._wait.effect, self._cached.definition
        if effect.call.function is None and definition is not None:
            # A call by name is checked against the workflow's declaration, not the function's.
            name = effect.call.activity
            if getattr(self._attempts.function_of(name), "__qualname__", None) == function:
                value = pack_result(effect, unpack_trusted(data), self._wait.rules)
                self._loader.checked_result(definition, name, value)
        if self._vault is None:
            return super().seal(data, function)
        sealer = self._vault.sealer

        async def sealed() -> bytes:
            encrypted = await sealer.seal(data)
            return _SEALED + pack(encrypted, bytes_max=2 * len(encrypted.data) + 1024)

        return asyncio.run_coroutine_threadsafe(sealed(), self._loop)

    def open(self, stored: bytes) -> Future[bytes]:
        """Return the packed result from its stored form, decrypting it if necessary."""
        if self._vault is None or not stored.startswith(_SEALED):
            return super().open(stored)
        opening = self._vault.sealer.open(unpack_trusted(stored[1:]))
        return asyncio.run_coroutine_threadsafe(opening, self._loop)


class RemoteResults:
    """`ResultAccess` in a worker process. Forwards one request at a time to the node; see `respond`."""

    def __init__(self, incarnation: str, send: Callable[..., None]) -> None:
        self.incarnation = incarnation
        self._send = send
        self._response: Future[bytes] = Future()

    def is_awaited(self) -> bool:
        """Return False: a process whose attempt is cancelled is about to be killed."""
        return False

    def seal(self, data: bytes, function: str) -> Future[bytes]:
        """Ask the node to convert a packed result to the form to store."""
        return self._request(data, function)

    def open(self, stored: bytes) -> Future[bytes]:
        """Ask the node to convert a stored result back."""
        return self._request(stored, None)

    def _request(self, data: bytes, function: str | None) -> Future[bytes]:
        response = self._response = Future()
        self._send(data, function)
        return response

    def receive(self, ok: bool, data: bytes) -> None:
        """Complete the pending request with the node's response."""
        if ok:
            self._response.set_result(data)
        else:
            self._response.set_exception(as_error(unpack_trusted(data)))


async def respond(results: ResultAccess, data: bytes, function: str | None) -> tuple[bool, bytes]:
    """Handle a request from `RemoteResults` on the node: `open` if ``function`` is None, otherwise `seal`.

    Returns (True, the converted result) or (False, the packed failure).
    """
    try:
        future = results.open(data) if function is None else results.seal(data, function)
        return True, await asyncio.wrap_future(future)
    except Exception as error:
        failure: Any = failure_of(error)
        return False, pack(failure, floats=True)
