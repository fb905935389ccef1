"""Lets the owner of a run wait for an outbox that only other processes deliver.

The *outbox* is a table in the application's database, whose rows a *relay* delivers as starts and signals. Suppose that
only the workers can reach that database. A customer's `withdraw` is committed to the outbox at 11:59, while the workers
are being deployed. At 12:00 the timer of that wait is due. The run's *owner*, the node that executes it, cannot query
the outbox, and without this code the timer would win.

So after each pass over its table, a relay reports a *watermark* to its node: the date until which it has delivered
every signal. The outbox is also recorded in group 0, the Raft group with the cluster's own state, so that nodes still
know of it when no relay is running.

A node *lacks* a recorded outbox if it has no relay of its own for it. Before such a node fires the timer of 12:00, it
polls all nodes until that outbox's watermark has reached 12:00.
"""

from __future__ import annotations

import asyncio
import shlex
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import RaftoralError
from raftoral.ids import MANAGEMENT
from raftoral.machines.cluster import outbox_relays
from raftoral.machines.commands import ForgetOffers, NoteRelay
from raftoral.replay.history import DUE_MAX
from raftoral.runtime.transactions.outbox_questions import CHECK_EVERY_S, Questions
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.transactions.outbox_questions import Question

log = OwnLogger("raftoral.node")

POLL_S: Final = 0.1

IF_RECORDED, ADD, REPLACE = "if recorded", "add", "replace"
"""What a report does if its outbox is not on record: nothing; record it; or record it, and forget the outbox that had
its address. The last is for a database server that has restarted or failed over, and so has a new identity."""


class RemoteOutboxes(Questions):
    """Tells one node's due timers when they may fire, as far as the outboxes that it lacks are concerned.

    A timer asks a `Question`: is any signal pending that was written by the date ``until``? Call all methods on the
    node's loop. The base class provides:

        open            the unanswered questions
        _close          answers some of them with "no", so that their timers may fire
        watch           counts the seconds since the last call of `note_progress`
        is_overdue      whether that has lasted long enough to ask an operator
    """

    def __init__(self, routing: Routing) -> None:
        super().__init__()
        self._routing = routing
        self.own_count = 0
        """How many outboxes this node is configured to deliver itself."""
        self._own: set[str] = set()
        """The outboxes for which a relay of this node has reported."""
        self._watermarks: dict[str, int] = {}
        """What this node's relays and its workers have reported, by the outbox's name."""
        self._watermarks_method = routing.serve_plain("outbox.watermarks", self._serve_watermarks)
        self._task: asyncio.Task[None] | None = None

    async def report(self, name: str, watermark: int, how: str, *, by_worker: bool) -> bool:
        """Note that an outbox has no pending signal that was written by the date ``watermark``.

        ``how`` says what to do if the outbox is not on record. Return whether it is on record afterwards.
        """
        # `name` is ``outbox:DATABASE.TABLE@SERVER/ADDRESS``. One server may have many addresses, so watermarks are kept
        # by `outbox`, which is the name without its address.
        outbox = outbox_relays.outbox_of(name)
        self._watermarks[outbox] = watermark
        if not by_worker:
            self._own.add(outbox)
        # Outboxes are recorded only once all nodes have been upgraded to a release with this feature, which is named
        # "ordered_inlets". Until then, respond as if this one were on record.
        if not self._routing.supports("ordered_inlets"):
            return True
        recorded = outbox_relays.read(self._routing.topology)
        is_new = name not in recorded
        if is_new and how == IF_RECORDED:
            return False
        # `recorded` says for each name whether a worker has delivered it. So the first report of a worker is recorded
        # too: `_poll` must not forget such an outbox, since its workers may only be down.
        if is_new or (by_worker and not recorded[name]):
            await self._routing.propose(MANAGEMENT, NoteRelay(name, by_worker).encode())
        if is_new and how == REPLACE:
            for other in sorted(outbox_relays.replaced_by(recorded, name)):
                # Despite its name, this command also forgets an outbox.
                await self._routing.propose(MANAGEMENT, ForgetOffers(other).encode())
        return True

    async def _serve_watermarks(self) -> list[Any]:
        """Return whether all of this node's own relays have reported, and the watermarks."""
        return [len(self._own) >= self.own_count, [[*each] for each in self._watermarks.items()]]

    def lacking(self) -> list[str]:
        """Return the recorded outboxes that this node does not deliver."""
        recorded = map(outbox_relays.outbox_of, outbox_relays.read(self._routing.topology))
        return sorted({*recorded} - self._own)

    def is_awaited(self) -> bool:
        """Return whether a due timer must wait for an outbox that this node lacks."""
        # The base class says no only on a node for development that has never been able to read the outbox.
        return bool(self.lacking()) and super().is_awaited()

    def add(self, question: Question) -> None:
        """Poll until a question is answered."""
        self.open.add(question)
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._answer())

    def close(self) -> None:
        """Stop polling."""
        if self._task is not None:
            self._task.cancel()

    async def _answer(self) -> None:
        """Poll the watermarks, and answer the questions that they have reached, until none is open."""
        watching = asyncio.create_task(self.watch())
        # The highest watermark that all outboxes have reached so far.
        reached = 0
        has_logged_outage = False
        try:
            while self.open:
                # A question that is added during this poll can use its result too, since a watermark stays true.
                watermarks = await self._poll()
                # The outbox that is furthest behind decides. If none is lacking any more, `DUE_MAX`, the latest
                # possible date, answers every question.
                until = min(watermarks.values(), default=DUE_MAX)
                if until > reached:
                    reached, has_logged_outage = until, False
                    self.note_progress()
                self._close([each for each in self.open if each.until <= until], until)
                if self.is_overdue and not has_logged_outage:
                    has_logged_outage = True
                    furthest_behind = min(watermarks, key=watermarks.__getitem__)
                    _log_outage(furthest_behind)
                if self.open:
                    await asyncio.sleep(CHECK_EVERY_S if self.is_overdue else POLL_S)
        finally:
            watching.cancel()

    async def _poll(self) -> dict[str, int]:
        """Return the latest watermark of each outbox that this node lacks; 0 if no node has one."""
        responses = await self._watermarks_method.on_all()
        # Whether every node has responded, and each has heard from all of its own relays.
        has_every_report = len(responses) == len(self._routing.nodes())
        latest: dict[str, int] = {}
        for have_its_relays_reported, watermarks, *_ in responses.values():
            has_every_report &= have_its_relays_reported
            for name, watermark in watermarks:
                latest[name] = max(watermark, latest.get(name, 0))
        for name, by_worker in outbox_relays.read(self._routing.topology).items():
            # Only nodes have had this outbox, and now none of them has it, although all their relays have reported. So
            # a deploy has removed it, and timers must not wait for it.
            if has_every_report and not by_worker and outbox_relays.outbox_of(name) not in latest:
                with suppress(RaftoralError):  # The next poll repeats it.
                    await self._routing.propose(MANAGEMENT, ForgetOffers(name).encode())
        return {name: latest.get(name, 0) for name in self.lacking()}


def _log_outage(name: str) -> None:
    log.warning(
        "timers and messages wait for %r, which this node lacks and no other process is delivering. Start a worker "
        "or a node that has it. If it is no longer in use, run `raftoral workers forget %s`",
        name,
        shlex.quote(name),
    )
