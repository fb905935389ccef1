"""Every error of the library, grouped by what to do about it.

`UsageError`: correct the call. `Unavailable`: try again. `PeerError`: the connection was closed.
`CorruptionError`, `StorageFailed` and `ReleaseTooOld`: the node stopped to protect its data. `WorkflowFailed`: the
workflow or an activity failed. A bug in Raftoral itself is an `AssertionError`, not one of these.

Each error has a stable ``code`` that crosses the HTTP boundary, and a message that says what to do.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftoral.ids import NodeId, Position, RunId
    from raftoral.values import Value


class RaftoralError(Exception):
    """The base class of all errors. ``code`` never changes; the message is for people."""

    code: ClassVar[str] = "error"


# ------------------------------------------------------------------ the caller's turn
class UsageError(RaftoralError):
    """The call is wrong; the message says how to correct it."""

    code = "usage"


class InvalidInput(UsageError):
    """A value does not fit its declared type, or has a type that cannot be stored."""

    code = "invalid_input"


class Unauthenticated(UsageError):
    """The request has no token or certificate, or one that is unknown, expired or revoked."""

    code = "unauthenticated"


class Forbidden(UsageError):
    """The caller lacks a scope; the message names it."""

    code = "forbidden"


class UnknownDefinition(UsageError):
    """No workflow with this name (and version) is deployed."""

    code = "unknown_definition"


class UnknownRun(UsageError):
    """No run has this id, or its retention time is over."""

    code = "unknown_run"


class ResultExpired(UsageError):
    """The run has ended, and the retention time of its history and result is over.

    Its id cannot be used again yet: use another id for new work.
    """

    code = "result_expired"


class UnknownQuery(UsageError):
    """The run's workflow has no query with this name; the message lists its queries."""

    code = "unknown_query"


class RunConflict(UsageError):
    """Another workflow or input has this run id, or the state of the run does not allow the request."""

    code = "run_conflict"


class RunEnded(UsageError):
    """The run has ended, so it cannot accept this request."""

    code = "run_ended"


class RunParked(UsageError):
    """The run has stopped until its code is corrected or it is cancelled; the message says why.

    Nothing is lost, and no compensation has run. See `raftoral amend`, and `Node.cancel`, which compensates.
    """

    code = "run_parked"


class UnknownCallback(UsageError):
    """This is not the token of a callback, or the retention time of its run is over."""

    code = "unknown_callback"


class CallbackOver(UsageError):
    """The callback has a different result already, or its run no longer waits for it."""

    code = "callback_done"


class UnknownSchedule(UsageError):
    """No schedule has this id."""

    code = "unknown_schedule"


class UnknownNode(UsageError):
    """No node of the cluster has this number or name; the message lists all nodes."""

    code = "unknown_node"


class ScheduleConflict(UsageError):
    """Another request has changed the schedule, or its id is in use; read it and try again."""

    code = "schedule_conflict"


class DefinitionRefused(UsageError):
    """The workflow cannot be deployed, for example because its version exists with other code."""

    code = "definition_refused"


class NotRepeatable(UsageError):
    """A workflow read a clock or a random number, or did I/O (RPY15); the message says what to use."""

    code = "not_repeatable"


class LimitExceeded(UsageError):
    """A value, a history or a queue is larger than its limit; the message shows both numbers."""

    code = "limit_exceeded"


# ------------------------------------------------------------------ try again
class Unavailable(RaftoralError):
    """The cluster cannot do this now: no leader, overload, or no connection. It is safe to try again."""

    code = "unavailable"


class NotLeader(Unavailable):
    """This node is not the leader of the group; ``leader`` is the leader, if known."""

    code = "not_leader"

    def __init__(self, leader: NodeId | None = None) -> None:
        super().__init__("no leader is known" if not leader else f"node {leader} leads")
        self.leader = leader


class ProposalDropped(Unavailable):
    """The proposal is not in the log and never will be; it is safe to propose it again."""

    code = "proposal_dropped"


class ProposalUnknown(Unavailable):
    """The proposal may or may not commit; repeating it with the same ids is safe."""

    code = "proposal_unknown"


class NoMajority(ProposalUnknown):
    """Most nodes of a group do not answer, so it can decide nothing now; the message names them.

    Start them, then try again. A change that was asked for may still take effect.
    """

    code = "no_majority"


class DiskFull(Unavailable):
    """Disks are almost full, so no new work is accepted; running work goes on. The message names the nodes.

    Free some space there, then try again; no node needs a restart.
    """

    code = "disk_full"


class CodecFailed(Unavailable):
    """A value cannot be encrypted or decrypted here: a key is missing, or the codec failed. Nothing is lost."""

    code = "codec_failed"


class WrongGroup(Unavailable):
    """This id belongs to another group now, and this node does not know it yet. Try again."""

    code = "wrong_group"


class NodeStopped(Unavailable):
    """The node was stopped while the call waited."""

    code = "node_stopped"


class NodeRemoved(NodeStopped):
    """The node was removed from its cluster and has stopped; it cannot come back."""

    code = "node_removed"


# ------------------------------------------------------------------ the peer's or the disk's fault
class PeerError(RaftoralError):
    """Another node sent an invalid message; its connection is closed."""

    code = "peer"


class NotTrusted(PeerError):
    """The TLS handshake failed: a certificate is missing, expired, of another CA or of another."""

    code = "not_trusted"


class StorageFailed(RaftoralError):
    """A write or a sync to disk failed, so the node stops. It has acknowledged nothing that was lost."""

    code = "storage_failed"


class ReleaseTooOld(RaftoralError):
    """The cluster has written something that only a newer release can read, so the node stops.

    It keeps its data. Start it again with the release that the message names.
    """

    code = "release_too_old"


class CorruptionError(RaftoralError):
    """Stored data is damaged, so the node stops. The message says where."""

    code = "corruption"


# ------------------------------------------------------------------ the workflow's own
class WorkflowFailed(RaftoralError):
    """A workflow or an activity failed: the name, the message and the ``details`` of its error.

            Raised in a workflow at the step whose activity failed, after all retries. Workflows and
        activities raise it to fail on purpose. ``attempts`` is the number of attempts of the activity,
        0 for other failures.
        ``where`` is the last line of the activity's own code that raised it, such as
    ``shop.py:41 in charge``; empty if that is not known.
    """

    code = "workflow_failed"

    def __init__(
        self,
        name: str,
        message: str = "",
        details: Mapping[str, Value] | None = None,
        *,
        attempts: int = 0,
        where: str = "",
    ) -> None:
        super().__init__(f"{name}: {message}" if message else name)
        self.name = name
        self.message = message
        self.details: dict[str, Value] = dict(details or {})
        self.attempts = attempts
        self.where = where
        if where:
            self.add_note(f"raised at {where}")


class UpdateRefused(WorkflowFailed):
    """The workflow rejected an update; name, message and details are from the error of its handler."""

    code = "update_refused"


class QueryFailed(RaftoralError):
    """A query of a workflow raised an error, or returned a value that cannot be sent."""

    code = "query_failed"


class Cancelled(BaseException):
    """The run, or one of its branches, is being cancelled. Raised at the step where it waits.

    It is not an `Exception`, so `except Exception` around a step does not catch it. A workflow may
    catch it to clean up, with steps as usual, and must raise it again.
    """

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason or "asked to stop")
        self.reason = reason


class NonDeterminismError(RaftoralError):
    """The code does not repeat what the history has recorded; ``where`` is the line that differs."""

    code = "non_determinism"

    def __init__(
        self, run_id: RunId, position: Position, recorded: str, yielded: str, where: str = ""
    ) -> None:
        at = f"\n  at {where}" if where else ""
        super().__init__(
            f"run {run_id}, step {position}: history has {recorded}, the code yields {yielded}{at}"
        )
        self.run_id = run_id
        self.position = position
        self.recorded = recorded
        self.yielded = yielded
        self.where = where


# ------------------------------------------------------------------ across a boundary
def plain_kinds(root: type[RaftoralError] = RaftoralError) -> dict[str, type[RaftoralError]]:
    """Return the errors below ``root`` that are made of a message alone, by code."""
    found = {root.code: root} if root.__init__ is Exception.__init__ else {}
    for child in root.__subclasses__():
        if child.__module__ == __name__:
            found |= plain_kinds(child)
    return found
