"""Decrypts the stored events of one encrypted run, and encrypts its new ones.

A Raft group stores only the ciphertext of an encrypted run, and the run's state machine (`RunOwner`) works only on
plaintext. That machine is synchronous, but the application's codec may have to await a key service. So each such run
has a `Vault` between the two, which keeps the plaintext in memory only:

    group -> run   `ensure_decrypted` decrypts ahead of time. `event` and `payload` are then plain lookups.
    run -> group   `seal` encrypts the run's new events, in order, before they are proposed.

A *settlement* (`Settle`) is the command that appends events to a run's history. It names the history that it extends by
a hash, its ``chain``. Suppose that the run builds a second settlement before the first has committed. It hashes the
first one's plaintext, but the group will hash the ciphertext. So the vault translates that hash too:

    settlement   the run's chain       the chain that is proposed
    first        h                     h
    second       hash(h, plaintext)    hash(h, ciphertext)

A step's *call* is its activity with its arguments, in packed form. When a failed run is retried, its group compares
calls to find the steps that need not run again. It cannot decrypt, so it compares digests (`Vault.call`). But suppose
that the run was unencrypted until that retry. Its earlier calls are stored in plaintext, which no digest would equal.
So those *readable* calls stay in plaintext when the run makes them again.

To *seal* is to encrypt, to *open* is to decrypt, and a `Sealer` does both with the cluster's codec.
"""

from __future__ import annotations

import asyncio
from collections import deque
from copy import deepcopy
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from raftoral.codec import Sealed, may_be_sealed, pack, unpack_trusted
from raftoral.errors import CodecFailed, ProposalDropped, RaftoralError
from raftoral.machines.commands import Settle
from raftoral.machines.records import stored_tokens
from raftoral.replay.history import (
    VALUE_KINDS,
    CancelRequested,
    decode,
    extend_chain,
    filter_history_events,
    is_beside,
    is_kind,
)
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Sequence

    from raftoral.machines.children.readable_calls import ReadableCalls
    from raftoral.machines.records.runs import Run
    from raftoral.owner.protocol import Committed, Parked
    from raftoral.runtime.base.sealing import Sealer

log = OwnLogger("raftoral.encryption")

T = TypeVar("T")
R = TypeVar("R")

RETRY_DELAY_S: Final = 1.0
"""The delay before retrying a codec that failed."""

ENCRYPTED_EVENTS_MAX: Final = 500
"""The maximum number of events per settlement, so that it stays within an entry's size after encryption."""

INLINE_MAX: Final = 16
"""The maximum number of events that are encrypted or decrypted without yielding to the loop."""


class Vault:
    """The plaintext values of one encrypted run. Implements `raftoral.owner.protocol.Decrypted`."""

    def __init__(self, sealer: Sealer, run: Run, on_decrypted: Callable[[], None]) -> None:
        """``on_decrypted`` is called when a background decryption ends, to prompt another `ensure_decrypted`."""
        self.backlog: deque[Committed | Parked] = deque()
        """What the run's state machine has yet to be told, in order. It waits here until its events are decrypted."""
        self.problem = ""
        """The codec's last error message; empty once it works again."""
        self.sealer = sealer
        self.readable: ReadableCalls | None = None
        """The readable calls, if the run was unencrypted before a retry."""
        self._run = run
        self._on_decrypted = on_decrypted
        self._plain: dict[bytes | Sealed, Any] = {}
        """The plaintext of each stored event (bytes) or single encrypted value (`Sealed`) that has been decrypted."""
        self._unsealed: deque[tuple[Settle, Callable[[Settle | RaftoralError], None]]] = deque()
        """The settlements that wait for `_seal_all`, each with its callback."""
        self._proposed: dict[bytes, bytes] = {}
        """The plaintext of the events that were encrypted here, by their ciphertext. When they come back as committed,
        they need no decryption."""
        self._stored_chains: dict[bytes, bytes] = {}
        """Maps the ``chain`` that the run will compute after the last settlement to the one that the group will
        compute. It has at most one item."""
        self._opening: asyncio.Task[None] | None = None
        """The decryption in the background, if any. There is one at a time."""
        self._sealing: asyncio.Task[None] | None = None

    @property
    def busy(self) -> bool:
        """Whether the run is waiting for the codec."""
        return bool(self.backlog or self._opening or self._sealing)

    def close(self) -> None:
        """Cancel all pending work."""
        for task in filter(None, (self._opening, self._sealing)):
            task.cancel()
        self._opening = self._sealing = None
        self._unsealed.clear()
        self.backlog.clear()

    # -------------------------------------------------------------- decryption
    def ensure_decrypted(self, stored: Iterable[bytes | Sealed]) -> bool:
        """Return whether these events and payloads are decrypted. If they are not, start decrypting them."""
        if self._opening is not None:
            return False
        missing = []
        for item in stored:
            if isinstance(item, bytes) and item in self._proposed:
                self._plain[item] = self._proposed.pop(item)
            elif item not in self._plain:
                missing.append(item)
        if not missing or self._run_inline(self._decrypt, missing, len(missing)):
            return True
        self._opening = asyncio.get_running_loop().create_task(self._open(missing))
        return False

    def _run_inline(
        self, work: Callable[[T, Sealer], Coroutine[Any, Any, R]], argument: T, count: int
    ) -> R | None:
        """Run ``work(argument, sealer)`` without the event loop; ``count`` is the number of values involved.

        Returns None if the codec may await, there are too many values, or ``work`` fails. The caller then repeats
        the work in a task, which reports any error.
        """
        # `immediate` is a sealer that never awaits. There is none if the application's codec may await.
        sealer = self.sealer.immediate
        if sealer is None or count > INLINE_MAX:
            return None
        try:
            # The codec never suspends, so the coroutine finishes in its first step.
            work(argument, sealer).send(None)
        except StopIteration as end:
            return cast("R", end.value)
        except RaftoralError:
            return None
        raise AssertionError("this codec has waited")

    def take_plaintext(self, stored: Sequence[bytes]) -> list[bytes] | None:
        """A fast path for the usual commit: return the plaintext of a single event that was encrypted here.

        Returns None in any other case, or if earlier events still wait in the backlog.
        """
        # An event that is stored *beside* the history, such as a heartbeat, must be discarded after use (`release`).
        # That is left to the general path.
        if self.backlog or len(stored) != 1 or is_beside(stored[0]):
            return None
        if (plain := self._proposed.pop(stored[0], None)) is None:
            return None
        self._plain[stored[0]] = plain
        return [plain]

    async def _open(self, missing: list[bytes | Sealed]) -> None:
        """Decrypt in the background, then call ``on_decrypted``. After a failure, wait before calling it."""
        try:
            await self._decrypt(missing, self.sealer)
        except RaftoralError as error:
            await self._back_off(error)
        self._opening = None
        self._on_decrypted()

    async def _decrypt(self, missing: list[bytes | Sealed], sealer: Sealer) -> bool:
        """Decrypt these items into ``_plain``. Returns True, which `_run_inline` can tell from its own None."""
        for item in missing:
            if isinstance(item, Sealed):
                self._plain[item] = await sealer.open(item)
            else:
                self._plain[item] = await sealer.open_event(item)
        self.problem = ""
        return True

    async def _back_off(self, error: RaftoralError) -> None:
        """Note and log a codec's error, unless it is the same as last time, and wait before the next try."""
        if self.problem != str(error):
            self.problem = str(error)
            log.warning("run %s is blocked on this node: %s", self._run.id, error)
        await asyncio.sleep(RETRY_DELAY_S)

    def event(self, stored: bytes) -> bytes:
        """Return the plaintext of an event that has been decrypted."""
        plain: bytes = self._plain[stored]
        return plain

    def release(self, events: Iterable[bytes]) -> None:
        """Discard the plaintext of events stored outside the history, such as heartbeats: each is read only once."""
        for stored in filter(is_beside, events):
            self._plain.pop(stored, None)

    def payload(self, stored: Any) -> Any:
        """Return a copy of a decrypted payload, since a handler may modify it."""
        return deepcopy(self._plain[stored]) if type(stored) is Sealed else stored

    def token(self, stored: str) -> str:
        """Return the plaintext of a callback's token, the secret with which an outside caller completes a step.

        If the stored token has an encrypted part, that must have been decrypted.
        """
        sealed = stored_tokens.ciphertext(stored)
        # The token is the second item of the encrypted value.
        return stored if sealed is None else str(self._plain[sealed][1])

    def stored_reason(self, plain: str) -> str:
        """Return the ciphertext that the history has for the cancellation with the reason ``plain``, or "".

        The run uses it to propose the same cancellation again, without waiting for the codec.
        """
        for stored, event in self._plain.items():
            is_cancel = type(stored) is bytes and is_kind(stored, CancelRequested)
            if is_cancel and cast("CancelRequested", decode(event)).reason == plain:
                return cast("CancelRequested", decode(cast("bytes", stored))).reason
        return ""

    def call(self, plain: bytes) -> bytes:
        """Return the keyed digest by which the group identifies a packed call, without seeing its arguments.

        Two kinds stay as they are: `VALUE_KINDS` such as "now", which have no arguments, and the ``readable`` calls.
        """
        if plain in map(str.encode, VALUE_KINDS) or (self.readable and self.readable.has(plain)):
            return plain
        # `bare` returns only the keyed digest of a value, without any ciphertext.
        return self.sealer.bare(plain)

    def plain_call(self, stored: bytes) -> bytes:
        """Return the plaintext of the call that a step made before the run was retried; empty if it is not known."""
        # A readable call is plaintext already.
        if self.readable and self.readable.has(stored) and not may_be_sealed(stored):
            return stored
        # Any other is a packed `Sealed`. Look up its decrypted value, and pack that.
        sealed: Any = unpack_trusted(stored) if may_be_sealed(stored) else None
        return pack(self._plain[sealed], floats=True) if sealed in self._plain else b""

    # -------------------------------------------------------------- encryption
    def seal_inline(self, settle: Settle) -> Settle | None:
        """Encrypt a settlement synchronously. Return None if it needs `seal`, which also reports errors."""
        # It must not overtake the settlements that wait.
        if self._sealing is not None:
            return None
        return self._run_inline(self._encrypt, settle, len(settle.events))

    def seal(self, settle: Settle, done: Callable[[Settle | RaftoralError], None]) -> None:
        """Encrypt a settlement in the background, after those already queued, and pass it to ``done``."""
        self._unsealed.append((settle, done))
        if self._sealing is None:
            self._sealing = asyncio.get_running_loop().create_task(self._seal_all())

    async def _seal_all(self) -> None:
        """Encrypt the queued settlements in order, passing each result or error to its callback."""
        while self._unsealed:
            settle, done = self._unsealed.popleft()
            try:
                sealed = await self._encrypt(settle, self.sealer)
            except CodecFailed as error:
                await self._back_off(error)
                # This error makes the run build its settlement again.
                done(ProposalDropped(str(error)))
            except RaftoralError as error:
                done(error)
            else:
                done(sealed)
        self._sealing = None

    async def _encrypt(self, settle: Settle, sealer: Sealer) -> Settle:
        """Return a settlement with its events encrypted, and its history digest (``chain``) translated to match."""
        # Two things stay in plaintext: the workflow's variables by which runs are searched, and the `readable` calls.
        search, calls = self._run.search, self.readable
        events = [await sealer.seal_event(data, search, calls) for data in settle.events]
        if settle.chain not in self._stored_chains:
            # This settlement does not extend the last one that was encrypted here, so events that are still in
            # `_proposed` were probably rejected. If one does commit, it is decrypted like any other.
            self._proposed.clear()
        self._proposed.update(zip(events, settle.events, strict=True))
        self.problem = ""
        # Translate the chain as in the module's table: it is in `_stored_chains` if this settlement builds on the
        # previous one. Then prepare the next row. Events that are stored beside the history are not hashed.
        chain = self._stored_chains.get(settle.chain, settle.chain)
        next_plain_chain = extend_chain(settle.chain, filter_history_events(settle.events))
        next_stored_chain = extend_chain(chain, filter_history_events(events))
        self._stored_chains = {next_plain_chain: next_stored_chain}
        return Settle(
            settle.run_id,
            settle.epoch,
            settle.base,
            chain,
            events,
            settle.caught_up,
            settle.rules,
            empty=settle.empty,
        )


async def with_sealed_input(sealer: Sealer, settle: Settle) -> Settle | RaftoralError:
    """Encrypt the last event of a settlement with which an unencrypted run continues as new.

    To *continue as new* is to end a history and start another with a new input. If the next history will be encrypted,
    its input must be so too, and that input is in this event. An error is returned and not raised.
    """
    *others, last = settle.events
    try:
        return replace(settle, events=[*others, await sealer.seal_event(last, ())])
    except CodecFailed as error:
        log.warning("run %s is blocked on this node: %s", settle.run_id, error)
        await asyncio.sleep(RETRY_DELAY_S)
        return ProposalDropped(str(error))
    except RaftoralError as error:
        return error
