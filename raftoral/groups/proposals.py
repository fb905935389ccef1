"""Track proposals from submission to outcome, both locally and when forwarded to a leader.

Any node may propose a command, but only a group's leader can append it. A node that has forwarded one must learn what
became of it, even if that leader is deposed a moment later::

    node 2 -> leader   PROPOSE    proposal 7
    leader -> node 2   PROPOSED   appended at index 50, in term 3
    leader -> node 2   APPLIED    the result of proposal 7; only if node 2 is no member of the group

A member needs no APPLIED, since it applies index 50 itself. An entry is identified by (index, term): if index 50
commits in term 3, its result is the proposal's. If another term commits there, the proposal never will.

`Waiters` has the proposals that wait for an index of the local log. `Forwarded` is node 2's side of the exchange above.
`request_of`, `proposed_frame` and `RemoteResults` are the leader's side. A *frame* is one message between two nodes.

Invariants:

- Every proposal has exactly one outcome: the state machine's result, an error that guarantees that it is in no log
  (`NotLeader`, `ProposalDropped`), or `ProposalUnknown`.
- A proposal that may still commit is never reported as safe to retry.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from raftoral.codec import pack_record, unpack_record
from raftoral.errors import (
    CorruptionError,
    LimitExceeded,
    NotLeader,
    PeerError,
    ProposalDropped,
    ProposalUnknown,
    RaftoralError,
    Unavailable,
    UsageError,
)
from raftoral.ids import GroupId, Index, NodeId, Term
from raftoral.raft.messages import EntryKind
from raftoral.transport.frame import Frame, Kind, fields_of, frame_of

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from raftoral.machines.base import Result

COMMAND_BYTES_MAX: Final = 512 * 1024
"""The largest command in one entry. It fits in one frame with its timestamp, its format and the enclosing message."""

_FRAME_PAYLOAD: Final = 512 * 1024
"""The most bytes of commands or results that share one frame."""
_DROPPED: Final = b""
"""Sent instead of a result if the entry will never commit."""
_UNKNOWN: Final = b"\xc0"
"""Sent instead of a result that the leader does not know, or that does not fit in a frame."""


class Waiter(Protocol):
    """A recipient of the outcome of a log entry."""

    def resolve(self, result: Result) -> None:
        """Deliver the state machine's result."""
        ...

    def fail(self, error: RaftoralError) -> None:
        """Deliver an error instead of a result."""
        ...


class Proposal:
    """A command proposed by this process. ``on_result`` is called exactly once, with its outcome.

    It is ``quiet`` if no other node waits for its commit, so that the leader need not announce that at once.
    """

    __slots__ = ("_on_result", "deadline", "kind", "payload", "quiet")

    def __init__(
        self,
        kind: EntryKind,
        payload: bytes,
        deadline: float,
        on_result: Callable[[Result | RaftoralError], None],
        quiet: bool = False,
    ) -> None:
        self.quiet = quiet
        self.kind = kind
        self.payload = payload
        self.deadline = deadline
        self._on_result = on_result

    def resolve(self, result: Result) -> None:
        """Deliver the state machine's result."""
        self._on_result(result)

    def fail(self, error: RaftoralError) -> None:
        """Deliver an error instead of a result."""
        self._on_result(error)


def future_callback(outcome: asyncio.Future[Result]) -> Callable[[Result | RaftoralError], None]:
    """Return a callback that completes the future ``outcome``, unless it is already done."""

    def on_result(result: Result | RaftoralError) -> None:
        if outcome.done():
            return
        if isinstance(result, RaftoralError):
            outcome.set_exception(result)
        else:
            outcome.set_result(result)

    return on_result


# ------------------------------------------------------------------ entries in the local log
class Waiters:
    """The waiters for entries of one group's local log, by index."""

    def __init__(self) -> None:
        self._by_index: dict[Index, tuple[Term, Waiter]] = {}

    def add(self, index: Index, term: Term, waiter: Waiter) -> None:
        """Register ``waiter`` for the outcome of the entry (index, term).

        An earlier waiter for the same index fails with `ProposalUnknown`, because its entry may still be in
        another node's log.
        """
        # Suppose that this node appended an entry at index 50 in term 3, and now waits for another at index 50 in term
        # 4. A third node may still have the first entry, win an election and commit it. So its outcome is unknown.
        former = self._by_index.get(index)
        if former is not None:
            _, former_waiter = former
            former_waiter.fail(_unknown_error("another leader reused its log index"))
        self._by_index[index] = (term, waiter)

    def pop(self, index: Index) -> tuple[Term, Waiter] | None:
        """Remove and return the waiter for ``index``, with its term."""
        return self._by_index.pop(index, None)

    def pop_superseded(self, index: Index, term: Term) -> list[Waiter]:
        """Remove and return the waiters for entries after ``index`` whose term is older than ``term``.

        Once (index, term) is committed, those entries never will be, because terms never decrease along a log.
        """
        superseded = [
            key
            for key, (entry_term, _) in self._by_index.items()
            if key > index and entry_term < term
        ]
        return [waiter for _, waiter in map(self._by_index.pop, superseded)]

    def fail_through(self, index: Index, error: RaftoralError) -> None:
        """Fail all waiters up to and including ``index``."""
        for key in [key for key in self._by_index if key <= index]:
            _, waiter = self._by_index.pop(key)
            waiter.fail(error)

    def fail_all(self, error: RaftoralError) -> None:
        """Fail all waiters."""
        waiters, self._by_index = self._by_index, {}
        for _, each in waiters.values():
            each.fail(error)

    def expire(self, now: float) -> None:
        """Fail the local proposals whose deadline has passed."""
        overdue = [
            index
            for index, (_, waiter) in self._by_index.items()
            # A waiter that is no `Proposal` stands for a peer's proposal, and that peer watches the deadline itself.
            if type(waiter) is Proposal and waiter.deadline <= now
        ]
        for index in overdue:
            _, expired = self._by_index.pop(index)
            expired.fail(_unknown_error("it did not commit in time"))

    def __len__(self) -> int:
        return len(self._by_index)


# ------------------------------------------------------------------ proposals forwarded to a peer
class _Wants(IntEnum):
    """What the sender of a PROPOSE frame needs once its entries have committed."""

    # The leader's default is to tell all followers at once when the commit index advances.
    ANNOUNCEMENT = 0
    """All members are sent the new commit index."""
    RESULTS = 1
    """The sender is no member, so it is also sent the results."""
    OWN_COMMIT = 2
    """The entries are quiet: only the sender is sent the commit index at once."""


class _Sent(NamedTuple):
    """A proposal that was forwarded to another node."""

    proposal: Proposal
    group: GroupId
    node: NodeId
    wants_result: bool


class Appended(NamedTuple):
    """A forwarded proposal that the leader has appended at (index, term)."""

    proposal: Proposal
    index: Index  # type: ignore[assignment]  # shadows tuple.index, which is never used
    term: Term


class Forwarded:
    """The proposals that this node has forwarded and that await a response.

    Once a member of the group learns a proposal's index and term, it waits for its own log instead. A non-member
    keeps waiting for the leader to send the result.
    """

    def __init__(self) -> None:
        self._sent: dict[int, _Sent] = {}
        """By proposal id. Ids count up, and `_last_id` is the last one used."""
        self._last_id = 0

    def frames(
        self, group: GroupId, node: NodeId, proposals: Sequence[Proposal], *, wants_result: bool
    ) -> Iterator[Frame]:
        """Register ``proposals`` as forwarded to ``node``, and yield their PROPOSE frames."""
        for batch in _batches(proposals):
            first = self._last_id + 1
            self._last_id += len(batch)
            # `wants_result` is set by a node that is no member of the group, and so will not apply the entries itself.
            if wants_result:
                wants = _Wants.RESULTS
            elif all(proposal.quiet for proposal in batch):
                wants = _Wants.OWN_COMMIT
            else:
                wants = _Wants.ANNOUNCEMENT
            # The frame names only the first id. The other proposals have the following ones.
            body = [int(batch[0].kind), int(wants), first, [each.payload for each in batch]]
            for number, proposal in enumerate(batch, first):
                self._sent[number] = _Sent(proposal, group, node, wants_result)
            yield Frame(Kind.PROPOSE, group, body)

    def not_sent(self, frame: Frame, error: RaftoralError) -> None:
        """Fail the proposals of a PROPOSE frame that could not be sent."""
        _kind, _wants, first, payloads = frame.body
        for number in range(first, first + len(payloads)):
            self._sent.pop(number).proposal.fail(error)

    def on_proposed(self, sender: NodeId, frame: Frame, *, is_member: bool) -> list[Appended]:
        """Process a PROPOSED frame, and return the proposals that must now wait for the local log."""
        # For example, with first=7, accepted=2, refused=1 and index=50, the leader has appended proposals 7 and 8 at
        # indexes 50 and 51, in `term`. It has rejected proposal 9, with the error that `code`, `leader` and `reason`
        # describe.
        first, accepted, refused, index, term, code, leader, reason = fields_of(
            frame, int, int, int, int, int, str, int, str
        )
        # The counts bound the loops below, so a peer must not be able to make them huge. This node has sent only
        # `_last_id` proposals in all.
        if accepted < 0 or refused < 0 or accepted + refused > self._last_id:
            raise PeerError("the peer responded to more proposals than it was sent")
        appended = []
        for offset in range(accepted):
            number = first + offset
            sent = self._sent.get(number)
            # The proposal has an outcome already, such as a timeout, or it was sent to another node.
            if sent is None or sent.node != sender:
                continue
            # A member waits for its own log from here on. A non-member that has asked for the result stays in `_sent`,
            # until the APPLIED frame comes.
            if is_member:
                del self._sent[number]
                appended.append(Appended(sent.proposal, Index(index + offset), Term(term)))
            elif not sent.wants_result:
                # This node was a member when it sent the proposal, and so asked for no result. It has left the group
                # since, so it will not receive the entry either.
                del self._sent[number]
                sent.proposal.fail(unknown_after_removal())
        for number in range(first + accepted, first + accepted + refused):
            sent = self._sent.get(number)
            if sent is not None and sent.node == sender:
                del self._sent[number]
                sent.proposal.fail(_refusal_error(code, NodeId(leader), reason))
        return appended

    def on_applied(self, sender: NodeId, frame: Frame) -> None:
        """Process an APPLIED frame, which carries results from a leader to a non-member."""
        # The body alternates the ids of proposals and their results.
        numbers, results = frame.body[::2], frame.body[1::2]
        if len(numbers) != len(results):
            raise PeerError("the peer sent a truncated APPLIED frame")
        for number, data in zip(numbers, results, strict=True):
            if type(number) is not int or type(data) is not bytes:
                raise PeerError("the peer sent a malformed APPLIED frame")
            sent = self._sent.get(number)
            if sent is None or sent.node != sender:
                continue
            del self._sent[number]
            if data == _DROPPED:
                sent.proposal.fail(dropped_error())
            elif data == _UNKNOWN:
                sent.proposal.fail(
                    _unknown_error(
                        f"node {sender} does not know its result, or it is too large to send"
                    )
                )
            else:
                sent.proposal.resolve(_decode_result(data))

    def peer_lost(self, node: NodeId) -> None:
        """Fail the pending proposals that were forwarded to ``node``."""
        for number in [n for n, sent in self._sent.items() if sent.node == node]:
            self._sent.pop(number).proposal.fail(
                _unknown_error(f"the connection to node {node} was lost before it responded")
            )

    def groups(self) -> set[GroupId]:
        """Return the groups that have pending proposals."""
        return {sent.group for sent in self._sent.values()}

    def fail_group(self, group: GroupId, error: RaftoralError) -> None:
        """Fail the pending proposals for ``group``."""
        for number in [n for n, sent in self._sent.items() if sent.group == group]:
            self._sent.pop(number).proposal.fail(error)

    def fail_all(self, error: RaftoralError) -> None:
        """Fail all pending proposals."""
        sent, self._sent = self._sent, {}
        for each in sent.values():
            each.proposal.fail(error)

    def expire(self, now: float) -> None:
        """Fail the proposals whose deadline has passed."""
        for number in [n for n, sent in self._sent.items() if sent.proposal.deadline <= now]:
            self._sent.pop(number).proposal.fail(_unknown_error("no response arrived in time"))


def _batches(proposals: Sequence[Proposal]) -> Iterator[list[Proposal]]:
    """Split proposals into batches of one kind, each small enough for a frame."""
    batch: list[Proposal] = []
    remaining = _FRAME_PAYLOAD
    for proposal in proposals:
        # The 8 bytes allow for the encoding around each command.
        remaining -= len(proposal.payload) + 8
        if batch and (remaining < 0 or proposal.kind is not batch[0].kind):
            yield batch
            batch, remaining = [], _FRAME_PAYLOAD - len(proposal.payload)
        batch.append(proposal)
    if batch:
        yield batch


# ------------------------------------------------------------------ proposals received from a peer
class PeerRequest(NamedTuple):
    """The contents of a PROPOSE frame.

    ``first`` is the id of the first proposal; the others follow consecutively. ``wants_result`` asks the leader to
    send the results back in APPLIED frames. If the entries are ``quiet``, only the sender waits for their commit.
    """

    kind: EntryKind
    wants_result: bool
    quiet: bool
    first: int
    payloads: list[bytes]


def request_of(frame: Frame) -> PeerRequest:
    """Decode a PROPOSE frame. Raises `PeerError` if it is malformed."""
    kind, wants, first, payloads = fields_of(frame, int, int, int, list)
    if kind not in (EntryKind.NORMAL, EntryKind.CONF) or any(
        type(payload) is not bytes for payload in payloads
    ):
        raise PeerError("the peer sent a malformed PROPOSE frame")
    wants_result, quiet = wants == _Wants.RESULTS, wants == _Wants.OWN_COMMIT
    return PeerRequest(EntryKind(kind), wants_result, quiet, first, payloads)


def proposed_frame(
    group: GroupId,
    request: PeerRequest,
    accepted: int,
    index: Index,
    term: Term,
    error: RaftoralError | None,
) -> Frame:
    """Build a PROPOSED frame: the first ``accepted`` proposals were appended, the rest rejected with ``error``."""
    # A `leader` of 0 means that the error names no other leader to try.
    code, leader, reason = "", 0, ""
    if error is not None:
        code, reason = error.code, str(error)
        leader = (error.leader or 0) if isinstance(error, NotLeader) else 0
    refused = len(request.payloads) - accepted
    return Frame(
        Kind.PROPOSED, group, [request.first, accepted, refused, index, term, code, leader, reason]
    )


class RemoteResults:
    """On a leader, the results for proposers that are not members of the group, collected to be sent together."""

    def __init__(self) -> None:
        self.due: dict[NodeId, list[tuple[int, bytes]]] = {}
        """For each such node, its (proposal id, encoded result) pairs."""

    def waiter(self, origin: NodeId, number: int) -> Waiter:
        """Return a waiter that queues the result of proposal ``number`` for node ``origin``."""
        return _RemoteWaiter(self, origin, number)

    def add(self, origin: NodeId, number: int, result: bytes) -> None:
        """Queue an encoded result."""
        self.due.setdefault(origin, []).append((number, result))

    def frames(self) -> Iterable[tuple[NodeId, Frame]]:
        """Yield the queued results as APPLIED frames, and clear the queue."""
        due, self.due = self.due, {}
        for origin, results in due.items():
            body: list[Any] = []
            size = 0
            for number, result in results:
                # Start another frame if this result does not fit. Every frame gets at least one.
                if body and size + len(result) > _FRAME_PAYLOAD:
                    yield origin, frame_of(Kind.APPLIED, *body)
                    body, size = [], 0
                body += (number, result)
                # The 16 bytes allow for the id, and for the encoding around the result.
                size += len(result) + 16
            yield origin, frame_of(Kind.APPLIED, *body)


class _RemoteWaiter(NamedTuple):
    """The waiter for a caller on a non-member node."""

    results: RemoteResults
    origin: NodeId
    number: int

    def resolve(self, result: Result) -> None:
        data = pack_record(result)
        self.results.add(
            self.origin, self.number, data if len(data) <= _FRAME_PAYLOAD else _UNKNOWN
        )

    def fail(self, error: RaftoralError) -> None:
        # Only a dropped entry is certain not to commit. After any other error, the proposer must not assume so.
        outcome = _DROPPED if isinstance(error, ProposalDropped) else _UNKNOWN
        self.results.add(self.origin, self.number, outcome)


# ------------------------------------------------------------------ errors
def _unknown_error(reason: str) -> ProposalUnknown:
    return ProposalUnknown(f"the proposal may or may not take effect: {reason}")


def too_large_error(command: bytes, limit: int = COMMAND_BYTES_MAX) -> LimitExceeded:
    """Return the error for a command above the limit."""
    return LimitExceeded(f"a command of {len(command):,} bytes exceeds the limit of {limit:,}")


def dropped_error() -> ProposalDropped:
    """Return the error for an entry that will never commit."""
    return ProposalDropped("the proposal was replaced by another leader's entry")


def unknown_after_snapshot() -> ProposalUnknown:
    """Return the error for an entry that was skipped by a snapshot."""
    return _unknown_error("its entry was replaced by a snapshot")


def unknown_after_removal() -> ProposalUnknown:
    """Return the error for an entry whose group was removed from this node."""
    return _unknown_error("the group was removed from this node")


def _refusal_error(code: str, leader: NodeId, reason: str) -> RaftoralError:
    """Rebuild the error with which a leader rejected forwarded proposals, from its PROPOSED frame."""
    if code == NotLeader.code:
        return NotLeader(leader or None)
    if code == ProposalDropped.code:
        return ProposalDropped(reason)
    if code == Unavailable.code:
        return Unavailable(reason)
    return UsageError(reason)


def _decode_result(data: bytes) -> Result:
    try:
        return unpack_record(data)
    except CorruptionError as error:
        raise PeerError(f"the peer sent a malformed result: {error}") from None
