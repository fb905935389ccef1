"""Every error of the library, grouped by what to do about it.

`UsageError`: correct the call. `Unavailable`: try again. `PeerError`: the connection was closed.
`CorruptionError`, `StorageFailed` and `ReleaseTooOld`: the node stopped to protect its data. `WorkflowFailed`: the
workflow or an activity failed. A bug in Raftoral itself is an `AssertionError`, not one of these.

Each error has a stable ``code`` that crosses the HTTP boundary, and a message that says what to do.
What a message quotes from a run is kept apart from the explanation, so that it can be hidden from a caller.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Self

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftoral.ids import NodeId, Position, RunId
    from raftoral.values import Value


class RaftoralError(Exception):
    """The base class of all errors. ``code`` never changes; the message is for people."""

    code: ClassVar[str] = "error"
    _parts: tuple[str, str] | None = None
    _fallback: ClassVar[str] = ""
    """Set by classes that often quote a run: their explanation, unless `quoting` has divided the message."""

    @property
    def explanation(self) -> str:
        """The message without what it quotes from a run."""
        return self._parts[0] if self._parts else self._fallback or str(self)

    @property
    def quoted(self) -> str:
        """The part of the message that can hold a run's data."""
        return self._parts[1] if self._parts else self._fallback and str(self)

    def quoting(self, text: str) -> Self:
        """Declare that the message has no data of a run, and append ``text``, which may; return this error."""
        self._parts = str(self), text
        if text:
            self.args = (f"{self}: {text}",)
        return self


# ------------------------------------------------------------------ the caller's turn
class UsageError(RaftoralError):
    """The call is wrong; the message says how to correct it."""

    code = "usage"


class InvalidInput(UsageError):
    """A value does not match its declared type, or has a type that cannot be stored."""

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
    _fallback = "the state of the run does not allow this"


class RunEnded(UsageError):
    """The run has ended, so it cannot accept this request."""

    code = "run_ended"


class RunParked(UsageError):
    """The run has stopped until its code is corrected or it is cancelled; the message says why.

    Nothing is lost, and no compensation has run. See `raftoral amend`, and `Node.cancel`, which compensates.
    """

    code = "run_parked"
    _fallback = "the run is parked"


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
    0 for other failures. ``where`` is the last line of the activity's own code that raised it, such as
    ``shop.py:41 in charge``; empty if that is not known. ``traceback`` has the causes and the application's
    frames as text, ``classes`` the names of the original exception's class and its bases. These three
    depend on the code that failed, so a workflow should report them and not branch on them.

    The ``name`` is a constant such as ``CardDeclined``. Every reader of the run sees it, also without
    the scope ``values``, so data belongs in ``message`` or ``details``.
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
        traceback: str = "",
        classes: Sequence[str] = (),
    ) -> None:
        super().__init__(f"{name}: {message}" if message else name)
        self._parts = name, message
        self.name = name
        self.message = message
        self.details: dict[str, Value] = dict(details or {})
        self.attempts = attempts
        self.where = where
        self.traceback = traceback
        self.classes = tuple(classes)
        if where:
            self.add_note(f"raised at {where}")
        if traceback:
            self.add_note("  | " + traceback.replace("\n", "\n  | "))


class UpdateRefused(WorkflowFailed):
    """The workflow rejected an update; name, message and details are from the error of its handler."""

    code = "update_refused"


class QueryFailed(RaftoralError):
    """A query of a workflow raised an error, or returned a value that cannot be sent."""

    code = "query_failed"
    _fallback = "the query failed"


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
    _fallback = "the code does not repeat the history"

    def __init__(
        self, run_id: RunId, position: Position, recorded: str, yielded: str, where: str = ""
    ) -> None:
        at = f"\n  at {where}" if where else ""
        super().__init__(
            f"run {run_id}, step {position}: history has {recorded}, the code yields {yielded}{at}"
        )
        self._parts = (
            f"run {run_id}, step {position}: the code does not repeat the history",
            f"history has {recorded}, the code yields {yielded}{at}",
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


_FIELDS: dict[type[RaftoralError], tuple[str, ...]] = {
    WorkflowFailed: ("name", "details", "attempts", "where", "traceback"),
    NotLeader: ("leader",),
    NonDeterminismError: ("run_id", "position", "recorded", "yielded", "where"),
}
"""The attributes that cross a boundary; each is also an argument of the constructor."""


def to_fields(error: RaftoralError) -> dict[str, Any]:
    """Return an error as plain fields, for clients and other nodes. Empty ones are left out."""
    found: dict[str, Any] = {"code": error.code, "message": str(error)}
    explanation, quoted = error._parts or ("", "")  # noqa: SLF001
    if isinstance(error, WorkflowFailed):
        found |= {"name": error.name, "details": error.details}
    elif quoted or error._fallback:  # noqa: SLF001
        found |= {"explanation": explanation} if explanation else {}
    values = {name: getattr(error, name) for name in _field_names(type(error))} | {"quoted": quoted}
    return found | {name: value for name, value in values.items() if value or name == "position"}


def from_fields(fields: Mapping[str, Any]) -> RaftoralError:
    """Return the error that `to_fields` described; a `RaftoralError` if this release does not know its code."""
    kind = _kinds(RaftoralError).get(str(fields.get("code")), RaftoralError)
    message, quoted = str(fields.get("message")), str(fields.get("quoted", ""))
    known = {name: fields[name] for name in _field_names(kind) if name in fields}
    if issubclass(kind, WorkflowFailed):
        if "name" not in known:  # Releases up to 0.3 send ``name: message`` as one string.
            known["name"], _, quoted = message.partition(": ")
        return kind(message=quoted, **known)
    error = kind.__new__(kind, message)  # The constructor would write the message anew.
    vars(error).update(dict.fromkeys(_field_names(kind), None if kind is NotLeader else "") | known)
    if "explanation" in fields:
        error._parts = str(fields["explanation"]), quoted  # noqa: SLF001
    return error


def _field_names(kind: type[RaftoralError]) -> tuple[str, ...]:
    return next((names for base, names in _FIELDS.items() if issubclass(kind, base)), ())


def _kinds(root: type[RaftoralError]) -> dict[str, type[RaftoralError]]:
    """Return the library's errors by code; a subclass without a code of its own is its base."""
    found: dict[str, type[RaftoralError]] = {}
    for child in root.__subclasses__():
        if child.__module__.startswith("raftoral."):
            found |= _kinds(child)
    return found | {root.code: root}
