"""Whether a cluster encrypts, and what that means for the requests of one node.

Group 0 holds a mark of the cluster's codec. The rule kept here: a node that knows of the mark and does not
have that codec proposes no value for an encrypted run, and starts no run for a user.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from traceback import format_tb
from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import pack, unpack
from raftoral.errors import CodecFailed, NotLeader, RaftoralError, Unavailable, to_fields
from raftoral.ids import MANAGEMENT
from raftoral.machines import management
from raftoral.machines.commands import UseCodec
from raftoral.replay.failures import as_error
from raftoral.replay.history import sealed_in
from raftoral.runtime.base.sealing import ENCRYPTED, hidden, hidden_event
from raftoral.runtime.views import ErrorView

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.base.sealing import Sealer
    from raftoral.runtime.views import RunView

PRIVATE_CALLS: Final = frozenset(
    {"run.show", "run.list", "run.check", "run.input", "run.query", "run.migrate", "schedule.show"}
)
"""The calls between nodes that hold plain values. Their arguments, answers and errors are sealed whole."""

PRIVATE_LOGS: Final = ("raftoral.executor", "raftoral.activities", "raftoral.dev")
"""The loggers that quote applications: in exceptions, and behind the colon that ends a message."""


class Encryption:
    """The codec of one node, if it has one."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._own: Sealer | None = None

    def use(self, sealer: Sealer) -> None:
        """Take this node's codec, and keep values out of the log until `close`."""
        self._own = sealer
        for name in PRIVATE_LOGS:
            logging.getLogger(name).addFilter(self)

    def close(self) -> None:
        """Leave the log as it was."""
        for name in PRIVATE_LOGS:
            logging.getLogger(name).removeFilter(self)

    def filter(self, record: logging.LogRecord) -> bool:
        """Take from a record what may quote a value; the lines of a traceback stay."""
        if str(record.msg).endswith(": %s") and isinstance(record.args, tuple):
            record.args = (*record.args[:-1], ENCRYPTED)
        if record.exc_info:
            _, error, trace = record.exc_info
            record.exc_text = "".join(format_tb(trace)) + type(error).__name__
            record.exc_info = None
        return True

    @property
    def is_on(self) -> bool:
        """Whether new runs are to be encrypted."""
        return self._own is not None or bool(management.codec_mark(self._routing.topology))

    def sealer(self) -> Sealer:
        """Return the codec of the cluster; `CodecFailed` if this node does not have it."""
        own = self._own
        if own is None or management.codec_mark(self._routing.topology) not in (b"", own.mark):
            raise CodecFailed(
                f"the values of this cluster are encrypted, and node {self._routing.node} has "
                f"{'no' if own is None else 'other'} keys; start it with --encryption and the cluster's key file"
            )
        return own

    async def agreed(self) -> Sealer:
        """Return `sealer`, once the cluster knows of it. `Unavailable` before the end of an upgrade."""
        sealer = self.sealer()
        if not management.codec_mark(self._routing.topology):
            await self._routing.propose(MANAGEMENT, UseCodec(sealer.mark).encode())
        return sealer

    async def seal(self, data: bytes, *, failure: bool = False) -> bytes:
        """Return a packed value as it is stored."""
        sealer = await self.agreed()
        return pack(await (sealer.seal_failure if failure else sealer.seal)(unpack(data)))

    async def open(self, value: object) -> Any:
        """Return the plain form of a stored value or failure; `CodecFailed` if that cannot be had."""
        return value if sealed_in(value) is None else await self.sealer().open(value)

    async def shown(self, events: list[bytes]) -> list[bytes]:
        """Return stored events for users; on a node without the codec their values say "encrypted"."""
        try:
            sealer = self.sealer()
        except CodecFailed:
            return [*map(hidden_event, events)]
        return await sealer.shown(events)

    async def view(self, view: RunView, *, needed: bool = False) -> RunView:
        """Return a run with plain values; or they say "encrypted", and its reason says why.

        If they are ``needed``, that is a `CodecFailed`.
        """
        error, reason = view.error, view.reason
        failure = error and [error.name, error.message, error.details]
        values: list[Any] = [view.result, failure, *view.attributes.values()]
        if not any(map(sealed_in, values)):
            return view
        try:
            result, plain, *cells = [await self.open(each) for each in values]
        except CodecFailed as problem:
            if needed:
                raise
            result, plain, *cells = map(hidden, values)
            reason = str(problem)
        if sealed_in(failure):
            error = ErrorView.of(as_error(plain))
        attributes = dict(zip(view.attributes, cells, strict=True))
        return replace(view, result=result, error=error, attributes=attributes, reason=reason)

    def searched(self, cells: dict[str, bytes]) -> dict[str, bytes]:
        """Return the packed values of cells as encrypted runs are listed by them."""
        sealer = self.sealer()
        plain = sealer.plain_cells
        return {path: data if path in plain else sealer.bare(data) for path, data in cells.items()}

    async def answer(self, handler: Callable[..., Awaitable[Any]], body: object) -> Any:
        """Return the sealed outcome of one of `PRIVATE_CALLS`."""
        sealer = self.sealer()
        if sealed_in(body) is None:
            raise CodecFailed("the values of this cluster are encrypted; ask a node with its keys")
        try:
            outcome = ["ok", await handler(*await sealer.open(body))]
        except RaftoralError as error:
            code = Unavailable.code if isinstance(error, NotLeader) else error.code
            outcome = ["refused", code, str(error), to_fields(error)]
        return await sealer.seal(outcome)
