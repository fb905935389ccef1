"""Trace the steps of Raft cores as JSON lines, in the format of etcd's trace validation.

A *core* is the protocol state of one member, and a `Ready` is a batch of its output, which is then stored and sent.

Tracing never affects behaviour, and costs a core without a tracer only a check for None. As in etcd, `Replicate`,
`ChangeConf`, `ApplyConfChange` and all receive events show the member's state before the step. All other events
show the state after it.

A trace is validated against etcd's TLA+ model, which has no pre-votes, reads or joint changes, and whose logs
always start at index 1. So the trace is adapted to that model:

- A member starts with its stored state, as if its log held everything from index 1. A restart is a single
  `InitState` with the stored state; a membership applied since the last `Ready` is then applied again.
- A snapshot is written as an append of all the entries that it replaces. The commit index of an append is capped
  at its last entry.
- Ignored messages are omitted. A response to a message from an old term is written as a rejection. If a member
  that has not voted rejects a vote because the term already has a leader, both request and response are omitted.

To trace a member, pass ``Config(..., trace=Tracer(file.write))``, or set ``Host.tracer_of`` before its group is
added. Members on the same thread share a tracer, which writes lines in the order of the steps. Events identify
the node but not the group, so use one trace per group. ``make sim SEED=n TRACE=file`` traces a simulation that
uses only the features of the model.

Source: etcd-io/raft, state_trace.go, tla/etcdraft.tla and tla/Traceetcdraft.tla.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final

from raftoral.ids import NO_NODE, Index
from raftoral.raft.messages import NO_INDEX, ConfOp, MessageType

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftoral.ids import NodeId, Term
    from raftoral.raft.core import Core
    from raftoral.raft.membership import Membership
    from raftoral.raft.messages import ConfChange, Message

_REQUEST = "AppendEntriesRequest"
_RESPONSE = "AppendEntriesResponse"
# For each type of message that the model knows: etcd's name for the type, and the end of its event's name.
_EVENTS: Final = {
    MessageType.APPEND: ("MsgApp", _REQUEST),
    MessageType.HEARTBEAT: ("MsgHeartbeat", _REQUEST),
    MessageType.SNAPSHOT: ("MsgApp", _REQUEST),
    MessageType.APPEND_RESPONSE: ("MsgAppResp", _RESPONSE),
    MessageType.HEARTBEAT_RESPONSE: ("MsgHeartbeatResp", _RESPONSE),
    MessageType.VOTE: ("MsgVote", "RequestVoteRequest"),
    MessageType.VOTE_RESPONSE: ("MsgVoteResp", "RequestVoteResponse"),
}
_ACTIONS: Final = {
    ConfOp.ADD_VOTER: "AddNewServer",
    ConfOp.REMOVE: "RemoveServer",
    ConfOp.ADD_LEARNER: "AddLearner",
}


class Tracer:
    """Writes the steps of one or more cores. ``write`` is called with each line, including its newline."""

    def __init__(self, write: Callable[[str], object]) -> None:
        self._write = write
        self._stored: dict[NodeId, list[list[str]]] = {}
        """Each node's [voters, outgoing voters] at its last `Ready`, which is the initial state after a restart."""
        self._restarting: set[NodeId] = set()
        """The restarted nodes whose `InitState` is not written yet, because their term and vote are not loaded."""
        self._omitted: set[tuple[NodeId, NodeId, Term]] = set()
        """The (voter, candidate, term) of each vote request that was omitted."""

    def started(self, core: Core, membership: Membership) -> None:
        """Write a member's initial state or, if it was traced before, mark it as restarting."""
        if core.id in self._stored:
            self._restarting.add(core.id)
            return
        self.node("InitState", core)
        self.change_applied(core, membership)

    def node(self, name: str, core: Core) -> None:
        """Write the event ``name`` for a local step, which involves no message."""
        # Becoming a follower is the last step of a start, so the restarted member's stored state is loaded now.
        if name == "BecomeFollower" and core.id in self._restarting:
            self._restarting.discard(core.id)
            stored = self._stored[core.id]
            self._event("InitState", core, conf=stored)
            if stored != _conf(core.membership):
                self._event("ApplyConfChange", core, conf=stored, prop=_applied(core.membership))
            return
        self._event(name, core)
        is_first_start = name == "BecomeFollower" and core.id not in self._stored
        if name == "Ready" or is_first_start:
            self._stored[core.id] = _conf(core.membership)

    def sent(self, core: Core, message: Message) -> None:
        """Write that ``message`` was queued. An append also records the sender's own progress."""
        if message.type not in _EVENTS or self._is_omitted(core.id, message.to, message):
            return
        etcd_type, event = _EVENTS[message.type]
        is_append = etcd_type == "MsgApp"
        own = core.progress.get(core.id) if is_append else None
        extra: dict[str, Any] = {}
        if own is not None:
            extra["prop"] = {"match": own.match, "next": own.next}
        self._event(f"Send{event}", core, msg=_message(message), **extra)

    def received(self, core: Core, message: Message) -> None:
        """Write that ``message`` was received. Call this before the message changes any state."""
        if message.type not in _EVENTS or self._is_omitted(message.from_, core.id, message):
            return
        # This member has not voted, but rejects the request since it knows a leader. The model has no such case.
        if (
            message.type is MessageType.VOTE
            and message.term == core.term
            and core.vote == NO_NODE != core.leader
        ):
            self._omitted.add((core.id, message.from_, message.term))
            return
        _, event = _EVENTS[message.type]
        self._event(f"Receive{event}", core, msg=_message(message))

    def _is_omitted(self, voter: NodeId, candidate: NodeId, message: Message) -> bool:
        """Return whether ``message`` is the response to an omitted vote request."""
        is_response = message.type is MessageType.VOTE_RESPONSE
        return is_response and (voter, candidate, message.term) in self._omitted

    def change_proposed(self, core: Core, change: ConfChange) -> None:
        """Write a proposed membership change, unless it only leaves a joint configuration."""
        changes = [
            {"nid": str(node), "action": _ACTIONS[op]}
            for op, node in change.changes
            if op in _ACTIONS
        ]
        if changes:
            self._event("ChangeConf", core, prop={"cc": {"changes": changes}})

    def change_applied(self, core: Core, membership: Membership) -> None:
        """Write that ``membership`` replaces that of ``core``."""
        self._event("ApplyConfChange", core, prop=_applied(membership))

    def _event(
        self, name: str, core: Core, *, conf: list[list[str]] | None = None, **extra: Any
    ) -> None:
        """Write one event. ``conf`` overrides the core's configuration, and ``extra`` adds fields."""
        event = {
            "name": name,
            "nid": str(core.id),
            "state": {"term": core.term, "vote": str(core.vote), "commit": core.log.committed},
            # For example, "pre-candidate" becomes "StatePreCandidate".
            "role": "State" + core.role.value.title().replace("-", ""),
            "log": core.log.last,
            "conf": _conf(core.membership) if conf is None else conf,
            **extra,
        }
        self._write(json.dumps({"tag": "trace", "event": event}) + "\n")


def _message(message: Message) -> dict[str, Any]:
    """Return the trace's form of a message, adapted to the model as the module docstring describes."""
    count, commit, reject = len(message.entries), message.commit, message.reject
    if message.snapshot is not None:
        count = commit = message.snapshot.meta.index
    elif message.type is MessageType.APPEND:
        commit = min(commit, Index(message.index + count))
    elif message.type is MessageType.APPEND_RESPONSE and message.index == NO_INDEX:
        reject = True  # An acknowledgement of index 0 only reports a higher term.
    etcd_type, _ = _EVENTS[message.type]
    return {
        "type": etcd_type,
        "term": message.term,
        "from": str(message.from_),
        "to": str(message.to),
        "entries": count,
        "logTerm": message.log_term,
        "index": message.index,
        "commit": commit,
        "vote": "0",
        "reject": reject,
        "rejectHint": message.reject_hint,
    }


def _conf(membership: Membership) -> list[list[str]]:
    """Return a membership as the trace shows it: [voters, outgoing voters], such as ``[["1", "2"], []]``."""
    return [_nodes(membership.voters), _nodes(membership.outgoing)]


def _applied(membership: Membership) -> dict[str, Any]:
    """Return the ``prop`` field of an `ApplyConfChange` event."""
    voters = _nodes(membership.voters)
    return {"cc": {"newconf": voters} if voters else {}}


def _nodes(nodes: Iterable[NodeId]) -> list[str]:
    return [str(node) for node in sorted(nodes)]
