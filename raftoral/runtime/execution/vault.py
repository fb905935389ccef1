"""What stands between an encrypted run and its group, on one node.

A codec may be asynchronous, and the owner of a run is not. So all that the owner will read is opened before
it is asked, and what it settles is sealed afterwards, in order. Plain values are in memory only.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from copy import deepcopy
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from raftoral.codec import Sealed
from raftoral.errors import CodecFailed, ProposalDropped, RaftoralError
from raftoral.machines.commands import Settle
from raftoral.replay.history import NOTES, chained, in_history, is_beside

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Sequence

    from raftoral.machines.runs import Run
    from raftoral.owner.core import Committed, Parked
    from raftoral.runtime.base.sealing import Sealer

log = logging.getLogger("raftoral.encryption")

T = TypeVar("T")
R = TypeVar("R")

AGAIN_S: Final = 1.0
"""How soon a codec that failed is asked again."""

EVENTS_MAX: Final = 500
"""How many events one settlement has, so that it still fits an entry when each of them has grown."""

AT_ONCE_MAX: Final = 16
"""So many events are sealed or opened without a turn of the loop."""


class Vault:
    """The plain values of one run: `raftoral.owner.core.Decrypted`."""

    def __init__(self, sealer: Sealer, run: Run, opened: Callable[[], None]) -> None:
        """``opened`` is called when it is time to ask `has` again."""
        self.backlog: deque[Committed | Parked] = deque()
        """What has happened, and waits until its events are opened."""
        self.problem = ""
        self.sealer = sealer
        self._run = run
        self._opened = opened
        self._plain: dict[bytes | Sealed, Any] = {}
        self._unsealed: deque[tuple[Settle, Callable[[Settle | RaftoralError], None]]] = deque()
        self._proposed: dict[bytes, bytes] = {}
        """The plain form of the events that were sealed here, until they are committed."""
        self._tips: dict[bytes, bytes] = {}
        """The digest behind the last settlement: as the owner works it out, and as the group will."""
        self._opening: asyncio.Task[None] | None = None
        self._sealing: asyncio.Task[None] | None = None

    @property
    def busy(self) -> bool:
        """Whether the run waits for the codec."""
        return bool(self.backlog or self._opening or self._sealing)

    def close(self) -> None:
        """Stop what is under way."""
        for task in filter(None, (self._opening, self._sealing)):
            task.cancel()
        self._opening = self._sealing = None
        self._unsealed.clear()
        self.backlog.clear()

    # -------------------------------------------------------------- opening
    def has(self, stored: Iterable[bytes | Sealed]) -> bool:
        """Return whether these events and payloads are open; if not, begin to open them."""
        if self._opening is not None:
            return False
        lacking = []
        for each in stored:
            if isinstance(each, bytes) and each in self._proposed:
                self._plain[each] = self._proposed.pop(each)
            elif each not in self._plain:
                lacking.append(each)
        if not lacking or self._at_once(self._decrypt, lacking, len(lacking)):
            return True
        self._opening = asyncio.get_running_loop().create_task(self._open(lacking))
        return False

    def _at_once(
        self, work: Callable[[T, Sealer], Coroutine[Any, Any, R]], given: T, count: int
    ) -> R | None:
        """Return the result of work on ``count`` values; None if it needs a task, which also reports errors."""
        sealer = self.sealer.immediate
        if sealer is None or count > AT_ONCE_MAX:
            return None
        try:
            work(given, sealer).send(None)
        except StopIteration as end:
            return cast("R", end.value)
        except RaftoralError:
            return None
        raise AssertionError("this codec has waited")

    def just_sealed(self, stored: Sequence[bytes]) -> list[bytes] | None:
        """Return the plain form of a single committed event that was sealed here, unless others wait before it."""
        if self.backlog or len(stored) != 1 or is_beside(stored[0]):
            return None
        if (plain := self._proposed.pop(stored[0], None)) is None:
            return None
        self._plain[stored[0]] = plain
        return [plain]

    async def _open(self, lacking: list[bytes | Sealed]) -> None:
        try:
            await self._decrypt(lacking, self.sealer)
        except RaftoralError as error:
            await self._wait(error)
        self._opening = None
        self._opened()

    async def _decrypt(self, lacking: list[bytes | Sealed], sealer: Sealer) -> bool:
        for each in lacking:
            if isinstance(each, Sealed):
                self._plain[each] = await sealer.open(each)
            else:
                self._plain[each] = await sealer.open_event(each)
        self.problem = ""
        return True

    async def _wait(self, error: RaftoralError) -> None:
        if self.problem != str(error):
            self.problem = str(error)
            log.warning("run %s waits on this node: %s", self._run.id, error)
        await asyncio.sleep(AGAIN_S)

    def event(self, stored: bytes) -> bytes:
        """Return an event that is open."""
        plain: bytes = self._plain[stored]
        return plain

    def fed(self, events: Iterable[bytes]) -> None:
        """Forget the events that are read only once: there is no bound to their number."""
        for stored in filter(is_beside, events):
            self._plain.pop(stored, None)

    def payload(self, stored: Any) -> Any:
        """Return a payload that is open, as a copy: a handler may change it."""
        return deepcopy(self._plain[stored])

    def call(self, plain: bytes) -> bytes:
        """Return what the group knows a call by."""
        return plain if plain in map(str.encode, NOTES) else self.sealer.bare(plain)

    # -------------------------------------------------------------- sealing
    def sealed_at_once(self, settle: Settle) -> Settle | None:
        """Return a settlement as it is proposed; None if it has to go by `seal`, which also reports errors."""
        if self._sealing is not None:
            return None
        return self._at_once(self._sealed, settle, len(settle.events))

    def seal(self, settle: Settle, done: Callable[[Settle | RaftoralError], None]) -> None:
        """Seal a settlement, behind those before."""
        self._unsealed.append((settle, done))
        if self._sealing is None:
            self._sealing = asyncio.get_running_loop().create_task(self._seal_all())

    async def _seal_all(self) -> None:
        while self._unsealed:
            settle, done = self._unsealed.popleft()
            try:
                sealed = await self._sealed(settle, self.sealer)
            except CodecFailed as error:
                await self._wait(error)
                done(ProposalDropped(str(error)))
            except RaftoralError as error:
                done(error)
            else:
                done(sealed)
        self._sealing = None

    async def _sealed(self, settle: Settle, sealer: Sealer) -> Settle:
        events = [await sealer.seal_event(data, self._run.search) for data in settle.events]
        if settle.chain not in self._tips:
            self._proposed.clear()  # What is left was refused; if not, it is opened as any other event.
        self._proposed.update(zip(events, settle.events, strict=True))
        self.problem = ""
        chain = self._tips.get(settle.chain, settle.chain)
        tip = chained(settle.chain, in_history(settle.events))
        self._tips = {tip: chained(chain, in_history(events))}
        return Settle(
            settle.run_id, settle.epoch, settle.base, chain, events, settle.caught_up, settle.rules
        )
