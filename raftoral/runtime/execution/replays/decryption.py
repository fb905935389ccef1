"""Decrypts ahead of time everything that an encrypted run will read next.

A signal arrives for an encrypted run. The run's state machine is synchronous, and reads the signal's payload as soon as
it is called. But the application's codec may have to await a key service. So before each call, the executor asks
`Decryptor.catch_up` whether all that the run may read is decrypted. If not, the decryption starts in the background,
and the run is processed again when that ends.

The plaintext is kept in each run's `raftoral.runtime.execution.replays.vault.Vault`. This module selects what must be
decrypted: the history before a replay is built, new events before they are fed, and what the run's pending steps (its
*waits*) may read next, such as the oldest message in a mailbox.

`Vault.ensure_decrypted` returns True if the given items are ready, and otherwise starts decrypting them. Committed
events that wait for decryption are the vault's *backlog*. A *sealed* value is an encrypted one, and a *sealer* wraps
the cluster's codec. ``cached.core`` is the run's state machine, and its ``replay`` runs the workflow's code.

The last two functions serve callers that only inspect a run: `plain_history` and `wait_until_replayed`.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

from raftoral.codec import unpack_trusted
from raftoral.errors import CodecFailed, Unavailable
from raftoral.machines.asks import asks
from raftoral.machines.children import earlier_children, readable_calls
from raftoral.machines.records import runs, stored_tokens
from raftoral.machines.records.park_kinds import Kind
from raftoral.machines.retry import outcomes, reuse
from raftoral.machines.runs import callback_results
from raftoral.owner.protocol import Committed
from raftoral.replay.history import sealed_in
from raftoral.replay.waits import AskWait, CallbackWait, SignalWait, UpdateWait
from raftoral.runtime.execution.replays.vault import Vault

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from raftoral.codec import Sealed
    from raftoral.ids import RunId
    from raftoral.kv import Reader
    from raftoral.replay.waits import Wait
    from raftoral.runtime.execution.driver.driver import CachedRun
    from raftoral.runtime.execution.driver.port import Port
    from raftoral.runtime.execution.replays.replayer import Replayer

REPLAY_POLLS_MAX: Final = 40
REPLAY_POLL_S: Final = 0.005
"""How many times, and at what interval, `wait_until_replayed` checks a run."""


class Decryptor:
    """Decrypts the encrypted runs of one executor."""

    def __init__(
        self, port: Port, replayer: Replayer, on_decrypted: Callable[[RunId], None]
    ) -> None:
        """``on_decrypted`` is called when a background decryption ends and the run should be processed again."""
        self._port = port
        self._replayer = replayer
        self._on_decrypted = on_decrypted

    def load(self, cached: CachedRun) -> None:
        """Give a newly cached run its vault and start building its replay.

        If this node lacks the codec, record that instead as the reason why the run must go to another node.
        """
        core = cached.core
        try:
            sealer = self._port.sealer()
        except CodecFailed as error:
            core.obstacles.add(Kind.FAILED_REPLAY, str(error))
            return
        on_decrypted = partial(self._on_decrypted, cached.id)
        core.decrypted = cached.vault = Vault(sealer, core.run, on_decrypted)
        # A run that started unencrypted may have become encrypted when it was retried. The calls that it had recorded
        # by then stay in plaintext, so tell the vault which they are.
        cached.vault.readable = readable_calls.of_run(self._port.reader, core.run)
        self._replayer.build(cached)

    def catch_up(self, cached: CachedRun, vault: Vault) -> bool:
        """Feed a run its decrypted events. Return whether everything that it may read next is decrypted."""
        core, reader = cached.core, self._port.reader
        # The replay could not be built earlier, perhaps because the history was not decrypted. Try again, unless an
        # error has ruled that out (`prevents_replay`).
        needs_replay = core.replay is None and not core.obstacles.prevents_replay
        # With no items, `ensure_decrypted` only tests that no decryption is in progress.
        if needs_replay and vault.ensure_decrypted(()):
            self._replayer.build(cached)
        if core.replay is None and cached.definition is not None:
            # The workflow's code (`definition`) is loaded, but the run still has no replay. Decrypt its history all the
            # same, because another version of the code may have to be checked against it.
            vault.ensure_decrypted(runs.live_history(reader, cached.id))
        if vault.backlog and not self._feed_backlog(cached, vault):
            return False
        # What the run reads next is known only once its code has processed all events. `unfed` has those that are left,
        # and `advance` feeds them for one time slice.
        if (replay := core.replay) is not None and replay.unfed:
            self._replayer.advance(cached, replay)
            # Either the slice was too short, or the replay was discarded, as when a step of the code took too long. Use
            # the callback to have the run processed again, although nothing is being decrypted.
            if replay.unfed or cached.is_aborted:
                self._on_decrypted(cached.id)
                return False
        waits = () if core.replay is None else core.replay.waits.values()
        return vault.ensure_decrypted(_sealed_for(reader, cached.id, waits))

    def _feed_backlog(self, cached: CachedRun, vault: Vault) -> bool:
        """Feed a run its backlog. Return False if the backlog is not fully decrypted yet."""
        core = cached.core
        if not vault.ensure_decrypted(
            data for item in vault.backlog if isinstance(item, Committed) for data in item.events
        ):
            return False
        backlog, fed = [*vault.backlog], list[bytes]()
        vault.backlog.clear()
        for item in backlog:
            if isinstance(item, Committed):
                fed += item.events
                # The same notification, with its events in plaintext.
                plain = Committed(item.run, item.base, [*map(vault.event, item.events)])
                core.step(plain)
            else:
                # This item says that the run was parked (blocked) or resumed. It needs no decryption, and is in the
                # backlog only so that it does not overtake earlier events.
                core.step(item)
        # Free the plaintext of heartbeats and the like, which are not read again.
        vault.release(fed)
        return True


def _sealed_for(reader: Reader, run_id: RunId, waits: Iterable[Wait]) -> list[bytes | Sealed]:
    """Return the messages, results and replies that a run's waits may read next."""
    sealed: list[bytes | Sealed] = []
    for wait in waits:
        if isinstance(wait, (SignalWait, UpdateWait)):
            oldest = runs.oldest_mail if isinstance(wait, SignalWait) else runs.oldest_update
            if mail := oldest(reader, run_id, wait.effect.name):
                _message_id, message = mail
                if payload := sealed_in(message):
                    sealed.append(payload)
        # A step that an external system completes, whose result may have arrived.
        elif type(wait) is CallbackWait:
            if result := callback_results.event_of(reader, run_id, wait.path):
                sealed.append(result)
        # A request to another run, such as an update, whose response may have arrived.
        elif type(wait) is AskWait:
            ask = asks.find(reader, run_id, wait.path)
            if ask and ask.value and (payload := sealed_in(unpack_trusted(ask.value))):
                sealed.append(payload)
    return sealed


def prepare_history(reader: Reader, cached: CachedRun, vault: Vault) -> bool:
    """Return whether all events and calls that a new replay reads are decrypted. If not, start decrypting them."""
    run = cached.core.run
    # A replay reads more than the history. First comes the state of open attempts, such as their heartbeats. The other
    # three apply when a failed run is retried: it starts a new history, and keeps results from its earlier ones.
    others = (
        *runs.events_outside_history(reader, run),
        *reuse.events_of(reader, run),
        *outcomes.events_of(reader, run),
        *earlier_children.events_of(reader, run),
    )
    # A retry also keeps the tokens of callbacks and the calls of dropped steps. These are no events, and are encrypted
    # separately.
    tokens = filter(None, map(stored_tokens.ciphertext, outcomes.tokens_of(reader, run)))
    calls = [*reuse.sealed_calls(reader, run), *tokens]
    return vault.ensure_decrypted([*runs.live_history(reader, cached.id), *others, *calls])


def plain_history(reader: Reader, cached: CachedRun) -> list[bytes]:
    """Return a run's plaintext events. Raises `Unavailable` while they are still being decrypted."""
    events, vault = runs.live_history(reader, cached.id), cached.vault
    if not cached.core.run.encrypted:
        return events
    if vault is None or not vault.ensure_decrypted(events):
        raise Unavailable(f"run {cached.id} is not decrypted yet; try again")
    return [*map(vault.event, events)]


async def wait_until_replayed(
    run_id: RunId, cache: Mapping[RunId, CachedRun], problem: Callable[[RunId], str]
) -> None:
    """Wait briefly until an encrypted run's replay is up to date, so that a view can show it.

    Return at once if ``problem`` has a reason why the run cannot continue here.
    """
    for _ in range(REPLAY_POLLS_MAX):
        cached = cache.get(run_id)
        if cached is None or cached.vault is None or problem(run_id):
            return
        if cached.core.replay is not None and not cached.vault.backlog:
            return
        await asyncio.sleep(REPLAY_POLL_S)
