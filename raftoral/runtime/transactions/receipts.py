"""What an application's outbox needs to know from the cluster.

The *outbox* is a table in which the application commits starts and signals. A *relay* (`raftoral.transactions.relay`)
delivers its rows, and calls the methods here: directly if it runs in a node's process, and through
`Receipts.serve_worker` if it runs in a worker.

Most of them serve restores. A relay delivers a start at 09:30, and the cluster is later restored from the backup of
09:00. That row must be delivered again, and one from 08:30 must not. So after each delivery, the relay stores a
*receipt* in the row: the time of the run's Raft group. After a restore, it compares the receipts with
`Receipts.restores` (`raftoral.runtime.transactions.lost_rows`).

The other methods let a relay report its progress, so that no timer fires ahead of a signal that is still in the outbox
(`record_pass`, `report_watermark`); keep it away from another cluster's outbox (`claim_outbox`); and encrypt or decrypt
payloads for it (`seal`, `open`).

A run's *lineage* distinguishes it from other runs that had or will have its id.

Each Raft group has its own clock, so a receipt also says whose clock it has read. That is the run's *founding* group,
which had the run's id when the cluster was formed, or else a group that was added later.
"""

from __future__ import annotations

import asyncio
from hashlib import sha256
from typing import TYPE_CHECKING, Any, NamedTuple

from raftoral.codec import pack, pack_message, unpack_message, unpack_trusted
from raftoral.errors import CorruptionError, InvalidInput, Unavailable
from raftoral.ids import MANAGEMENT, GroupId, RunId
from raftoral.interface.peer_records import read_response
from raftoral.machines.children import lineage
from raftoral.machines.cluster import (
    management,
    outbox_claims,
    outbox_relays,
    reopening,
    worker_outboxes,
)
from raftoral.machines.commands import ClaimOutbox, MarkOutboxes
from raftoral.machines.records import runs
from raftoral.machines.runs import restored_runs
from raftoral.replay import topic_ids
from raftoral.replay.history import EVENT_BYTES_MAX
from raftoral.runtime.base.routing import rerouted
from raftoral.runtime.transactions import database_notes
from raftoral.runtime.transactions.lost_rows import Restores, receiver_of, resent_id
from raftoral.runtime.transactions.remote_outboxes import RemoteOutboxes

if TYPE_CHECKING:
    from collections.abc import Callable
    from concurrent.futures import Future

    from raftoral.kv import Reader
    from raftoral.runtime.base.lost_period import LostPeriods
    from raftoral.runtime.base.routing import Routing
    from raftoral.values import Value


class Receipt(NamedTuple):
    """What a relay stores in a delivered row. ``at`` is the time of the run's group.

    ``lineage`` is that of the run, and empty if there is no such run.
    """

    at: int
    lineage: str
    receiver: str
    """Whose clock ``at`` is from: the cluster's id for the run's founding group, or else ``CLUSTER/GROUP``."""
    version: int = 0
    """The run's version; 0 if there is no such run."""


class _ReceiptRow(NamedTuple):
    """A receipt as one node sends it to another. ``added_group`` is 0 if the run is in its founding group."""

    at: int
    lineage: str
    added_group: int = 0
    version: int = 0


class Receipts:
    """Serves the outboxes of one node. All methods must be called on the node's loop."""

    def __init__(self, routing: Routing, lost_periods: LostPeriods) -> None:
        self._routing = routing
        self.notes = database_notes.DatabaseNotes()
        self.task_counters: list[Callable[[], Future[int]]] = []
        """For each outbox that also carries Django's background tasks, a function that counts the undelivered ones."""
        # Each of these registers a handler for peers. The returned object calls it on a member of a given group.
        self._receipt_method = routing.serve_plain("run.receipt", self._serve_receipt)
        self._restores_method = routing.serve_plain("group.restores", self._serve_restores)
        # A *lost period* is the time from a group's backup (`since`) to its restore (`until`).
        self._lost_periods = lost_periods
        self.remote_outboxes = RemoteOutboxes(routing)

    async def count_tasks(self) -> int:
        """Return the number of Django's tasks that wait in the outboxes of this node."""
        return sum([await asyncio.wrap_future(count()) for count in self.task_counters])

    async def cluster(self) -> str:
        """Return the cluster's id. Raises `Unavailable` until this node knows it."""
        # `topology` is this node's replica of group 0, the Raft group with the cluster's own state.
        formed = management.cluster(self._routing.topology)
        if formed is None:
            raise Unavailable("this node has not received the state of its cluster yet; try again")
        cluster_id, _ = formed
        return cluster_id

    @rerouted
    async def receipt(self, run_id: str) -> Receipt:
        """Return a receipt whose time is no earlier than that of any acknowledged request to the run."""
        group = await self._routing.find_group(run_id)
        # Read the receipt here if this node has a replica of the group, or else on a node that has one. `locator.run`
        # spares `_serve_receipt` a second search for the group. If the local replica is closed meanwhile, `@rerouted`
        # repeats this method.
        response: Any = await (
            self._routing.locator.run(lambda: self._serve_receipt(run_id), {run_id: group})
            if self._routing.is_here(group)
            else self._receipt_method.send_to_group(group, run_id)
        )
        row = read_response(_ReceiptRow, response)
        receiver = receiver_of(await self.cluster(), row.added_group)
        return Receipt(row.at, row.lineage, receiver, row.version)

    async def resent_id(self, signal_id: str, sent_at: int) -> str:
        """Return the id with which to deliver a signal again that was first sent at ``sent_at``."""
        # The new id contains that time, so the run reads the signal after the timers that were due before then, and
        # before the others.
        return resent_id(signal_id, sent_at)

    async def dated_id(self, signal_id: str, written_at: int) -> str:
        """Return a signal's id with the time of its row, so that it keeps its place among its run's messages."""
        # During an upgrade, some nodes do not know this form of id. It belongs to the feature named "ordered_inlets",
        # which the cluster supports once all nodes have it.
        is_known = self._routing.supports("ordered_inlets")
        return topic_ids.with_time(signal_id, written_at) if is_known else signal_id

    async def restores(self) -> Restores | None:
        """Return where the cluster's state comes from; None if it was never restored."""
        routing = self._routing
        # `founding` is the number of founding groups, which come first in `groups`.
        groups, founding = routing.groups(), management.group_counts(routing.topology)[0]
        # For each group, the clusters from which it was restored, with the time of each backup. After two restores,
        # that may be `{first_cluster: 09:00, second_cluster: 14:00}`.
        sources = [await self._sources(group) for group in groups[:founding]]
        if not (times := [at for each in sources for at in each.values()]):
            return None
        # An added group that has not started yet has no runs, and cannot be asked.
        started = routing.started_groups()
        for group in groups[founding:]:
            sources.append(await self._sources(group) if group in started else {})
        # Find the time of the oldest backup. Suppose that a clock was set back from 10:00 to 09:00 just before it. The
        # time in a group's log never goes back, so `times` has 10:00. The lost period's `since` has the corrected
        # 09:00, so include those too. A time of 0 means that there is none.
        times += [(await self._lost_periods.read(group)).since for group in groups[:founding]]
        return Restores(sources, founding, min(filter(None, times), default=0))

    async def restored_at(self) -> int:
        """Return when the cluster was last restored; 0 if it never was, or some nodes cannot say."""
        return (await self._lost_periods.read(self._routing.groups()[0])).until

    async def _sources(self, group: GroupId) -> dict[str, int]:
        """Return the ids of the clusters from which a group was restored, each with the time of its backup."""
        response: Any = await self._restores_method.on_any_member(group, group)
        return dict(response)

    async def record_pass(self, label: str, cluster: str, *, by_worker: bool = False) -> None:
        """Record that a relay has made a *pass*: it has been through the whole outbox ``label`` once for ``cluster``.

        After a restore, overdue timers wait for a pass, since it may deliver a signal again that came before them
        (`raftoral.runtime.transactions.redelivery`). A node sees the passes of its own relays. So only an outbox that a
        worker has ever delivered needs this record in group 0.
        """
        routing, digest = self._routing, sha256(label.encode()).digest()
        # The cluster for which this outbox last had a pass; None if no worker has ever delivered it.
        last = worker_outboxes.clusters(routing.topology).get(digest)
        is_only_on_nodes = last is None and not by_worker
        # There is nothing to record if this pass is already on record, or no worker has ever delivered the outbox, or
        # the pass was for the cluster as it was before a restore, which had another id.
        if last == cluster or is_only_on_nodes or cluster != await self.cluster():
            return
        await routing.propose(MANAGEMENT, MarkOutboxes([digest], cluster).encode())

    async def report_watermark(self, name: str, watermark: int, how: str) -> bool:
        """Report that an outbox of this node has delivered all signals up to the time ``watermark``.

        Return whether group 0 has that outbox on record afterwards. ``how`` says what to do if it has not; see
        `RemoteOutboxes.report`.
        """
        return await self.remote_outboxes.report(name, watermark, how, by_worker=False)

    async def is_closed(self) -> bool:
        """Return whether the cluster has been restored, and no operator has reopened it yet."""
        return reopening.read(self._routing.topology).is_closed

    async def claim_outbox(self, table: str, label: str, verdict: str) -> str:
        """Record whether this cluster delivers the outbox ``table``, and return what is then stored.

        This keeps a cluster away from another cluster's outbox. ``verdict`` is what the relay has found:

        - `outbox_claims.OWN`: the outbox is this cluster's. Once stored, that stays.
        - `outbox_claims.HELD`: its rows have only other clusters' receipts, so it is not delivered.
        - empty: nothing, so this call only reads.
        """
        routing, digest = self._routing, sha256(table.encode()).digest()
        standing = outbox_claims.standing(routing.topology, digest)
        if verdict and standing not in (verdict, outbox_claims.OWN):
            # With an empty label, the command records `OWN`. Otherwise it records `HELD`, and operators see that label.
            held_label = (label or table) if verdict == outbox_claims.HELD else ""
            await routing.propose(MANAGEMENT, ClaimOutbox(digest, held_label).encode())
            await routing.barrier(MANAGEMENT)
        return outbox_claims.standing(routing.topology, digest)

    async def report_notes(self, table: str, notes: list[database_notes.Note]) -> None:
        """Replace what `raftoral doctor` says about a table."""
        self.notes.replace(table, notes)

    async def seal(self, payload: bytes) -> bytes | None:
        """Return a packed value in encrypted form; None if the cluster encrypts nothing."""
        encryption = self._routing.encryption
        if not encryption.is_on:
            return None
        sealed = await encryption.sealer().seal(await self.open(payload))
        return pack(sealed, bytes_max=2 * EVENT_BYTES_MAX)

    async def open(self, payload: bytes) -> Any:
        """Return the value of a payload, whether `seal` has encrypted it or not."""
        return await self._routing.encryption.open(unpack_trusted(payload))

    async def serve_worker(self, request: bytes) -> bytes:
        """Call one of the methods above for a worker that delivers an outbox. Raises `InvalidInput`."""
        result: object
        try:
            match unpack_message(request):
                case ["cluster"]:
                    result = await self.cluster()
                case ["whole_receipt", str(run_id)]:
                    result = [*await self.receipt(run_id)]
                case ["resent_id", str(signal_id), int(sent_at)]:
                    result = await self.resent_id(signal_id, sent_at)
                case ["dated_id", str(signal_id), int(written_at)]:
                    result = await self.dated_id(signal_id, written_at)
                case ["restores"]:
                    result = [*(await self.restores() or ())]
                case ["restored_at"]:
                    result = await self.restored_at()
                case ["pass", str(label), str(cluster)]:
                    await self.record_pass(label, cluster, by_worker=True)
                    result = None
                case ["watermark", str(name), int(until), str(how)] if outbox_relays.is_name(name):
                    result = await self.remote_outboxes.report(name, until, how, by_worker=True)
                case ["is_closed"]:
                    result = await self.is_closed()
                case ["claim", str(table), str(label), str(verdict)]:
                    result = await self.claim_outbox(table, label, verdict)
                case ["notes", str(table), list(rows)]:
                    await self.report_notes(table, [*map(database_notes.checked, rows)])
                    result = None
                case ["seal", bytes(payload)]:
                    result = await self.seal(payload)
                case ["open", bytes(payload)]:
                    result = await self.open(payload)
                case _:
                    raise InvalidInput("this is no request about an outbox")
        except CorruptionError as error:  # The worker has sent bytes that cannot be unpacked.
            raise InvalidInput(str(error)) from None
        return pack_message(result, 3 * EVENT_BYTES_MAX)

    async def _serve_receipt(self, run_id: str) -> Value:
        """Return the fields of a `_ReceiptRow`. If there is no such run, trailing defaults are left out."""
        group = await self._routing.find_group(run_id)
        state = await self._latest_state(group)
        run = runs.find(state, RunId(run_id))
        added_group = [] if group == self._routing.founding_group(run_id) else [group]
        response: list[Value] = [runs.clock(state), "" if run is None else lineage.of_run(run)]
        if run is None:
            return [*response, *added_group]
        return [*response, added_group[0] if added_group else 0, run.version]

    async def _serve_restores(self, group: int) -> Value:
        """Respond to `_sources` with pairs of a cluster's id and the time of its backup."""
        sources = restored_runs.sources(await self._latest_state(GroupId(group)))
        return [[cluster, at] for cluster, at in sources.items()]

    async def _latest_state(self, group: GroupId) -> Reader:
        """Return a group's state on this node, once that includes everything committed so far."""
        self._routing.check_here([group])
        await self._routing.barrier(group)
        return self._routing.state(group)
