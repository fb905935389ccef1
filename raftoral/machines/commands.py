"""Every command that may stand in a log. Each says what makes repeating it safe.

A new field comes last and has a default, which older entries are read with. ``request`` is the id of
a user's request, empty for none: with it a copy changes nothing more, however late it comes
(`raftoral.machines.deduplication`). What users bring (inputs, payloads, results) is packed; times are
milliseconds on a group's clock.
"""

from __future__ import annotations

from dataclasses import field, fields
from typing import TYPE_CHECKING, Final

from raftoral.codec import trimmed, unpack_record
from raftoral.formats import NEEDS, OLDEST
from raftoral.ids import (
    NOBODY,
    Epoch,
    GroupId,
    Index,
    Millis,
    NodeId,
    Position,
    RunId,
    Version,
)
from raftoral.machines.command_codec import Command, Decoder, command
from raftoral.replay import history

if TYPE_CHECKING:
    from collections.abc import Iterable

JOIN, REJECT, RETRY_FAILED = "join", "reject", "retry_failed"
POLICIES: Final = (JOIN, REJECT, RETRY_FAILED)

RESUME, RESUME_ANEW = "resume", "resume_anew"
"""The policies of a parent that was retried: its child goes on if it ended and did not complete; the
second gives new idempotency keys to what it attempts.
"""

ANY_REVISION: Final = Index(0)

RETENTION_MS: Final = Millis(7 * 86_400_000)
"""How long the history and the result of a run are kept after its end."""

ID_RETENTION_MS: Final = Millis(30 * 86_400_000)
"""How long its id is taken after its end."""


# ------------------------------------------------------------------ groups 1..n: a run's life
@command
class StartRun(Command):
    """Begin a run; ``policy`` says what happens if the id is taken.

    ``join``: the same workflow with the same input is joined, anything else refused. ``reject``:
    any run refuses. ``retry_failed``: a run that ended and did not complete is replaced by a new
    one of the next generation; any other is joined. ``catalog_index`` is the index of group 0 that
    knew the definition. ``parent`` is empty, or what asked for the run (`children.Parent`); only
    then may the id hold slashes. ``search`` names the cells that lists may ask for. ``request``
    names this very request of a user, empty for none. ``owner`` is the node that is to own the run:
    the leader of its group, since what it settles has the shortest way; 0 if that is not known.
    ``retention`` says how long history and result are kept after the end, ``id_retention`` how long
    the id stays taken, which is never shorter. With a ``queue`` the run waits there, as ``key`` and with
    ``priority``, before it begins. ``rules`` are those that the run follows (`raftoral.replay.rules`).
    ``restored``: a lost cluster may have started this run already (`raftoral.machines.restored_runs`).
    ``thorough`` is as in `RetryRun`, for a run that this start retries or replaces.

    A copy joins the run that the first command began: for a user's request the policy does not
    matter then, for a child's start the version does not matter.
    """

    tag = "start"
    run_id: RunId
    name: str
    version: Version
    meaning_hash: str
    input: bytes
    catalog_index: Index
    policy: str = JOIN
    parent: bytes = b""
    search: list[str] = field(default_factory=list)
    request: str = ""
    owner: NodeId = NOBODY
    retention: Millis = RETENTION_MS
    id_retention: Millis = ID_RETENTION_MS
    queue: str = ""
    key: str = ""
    priority: int = 0
    rules: int = 0
    restored: bool = False
    thorough: bool = False


@command
class Settle(Command):
    """Extend a run's history, which is ``base`` events long, in the name of its owner.

    Fenced by epoch, base and ``chain``, the digest of the history that it extends. An owner has
    several on their way, each behind the others; if one of them comes to nothing and something
    else takes its place in the history, the length fits again and the digest does not.

    ``caught_up``: with these events the history holds all that the code yields because of the
    history so far; only then may there be no events. If they end in `ContinuedAsNew`, the next generation
    follows ``rules``, unless the run has newer ones.
    """

    tag = "settle"
    run_id: RunId
    epoch: Epoch
    base: Position
    chain: bytes
    events: list[bytes]
    caught_up: bool = False
    rules: int = 0


@command
class Many(Command):
    """Several commands in one entry, each with a result of its own (group commit across runs)."""

    tag = "many"
    commands: list[bytes]


@command
class Cancel(Command):
    """Ask a run to stop. A run is asked once; again changes nothing. A ``request`` is one."""

    tag = "cancel"
    run_id: RunId
    reason: str
    request: str = ""


@command
class Terminate(Command):
    """End a run at once; none of its code runs any more. A ``request`` ends it once."""

    tag = "terminate"
    run_id: RunId
    reason: str
    request: str = ""


@command
class SkipStep(Command):
    """Let a compensation be, whose path is ``step``: it counts as done. A ``request`` does so once."""

    tag = "skip"
    run_id: RunId
    step: str
    reason: str
    request: str = ""


@command
class Pause(Command):
    """Let a run's owner begin nothing more. A ``request`` does so once.

    ``separate`` keeps the pause apart from the run's wait in a queue (`raftoral.machines.queued_runs`).
    """

    tag = "pause"
    run_id: RunId
    reason: str
    request: str = ""
    separate: bool = False


@command
class Resume(Command):
    """Let a paused run go on. A ``request`` does so once."""

    tag = "resume"
    run_id: RunId
    request: str = ""


@command
class Park(Command):
    """The owner says why a run cannot go on: its code has a bug. Empty: it can go on again.

    Fenced by the epoch. The owner stays; the same again changes nothing.
    """

    tag = "park"
    run_id: RunId
    epoch: Epoch
    reason: str


@command
class RetryRun(Command):
    """Let a run that ended and did not complete go on from where it failed, a generation on.

    ``generation`` is the one that failed, so that a repeat does not retry what failed since. With
    ``new_keys`` all steps that are attempted from then on have new idempotency keys. ``thorough``: all failures
    that led to the end are retried, open time limits start again, and the run's schedule is notified.
    """

    tag = "retry"
    run_id: RunId
    generation: int
    new_keys: bool = False
    thorough: bool = False


@command
class Adopt(Command):
    """Begin a run with the first ``position`` events of another one (a fork).

    ``generation`` is that of the source, ``times`` say when each event was settled there; the rest is
    as in `StartRun`. It ``renews`` open time limits. Repeated, it joins the run that it made.
    """

    tag = "adopt"
    run_id: RunId
    source_id: RunId
    position: Position
    generation: int
    name: str
    version: Version
    meaning_hash: str
    catalog_index: Index
    events: list[bytes]
    search: list[str] = field(default_factory=list)
    times: list[int] = field(default_factory=list)
    retention: Millis = RETENTION_MS
    id_retention: Millis = ID_RETENTION_MS
    renews: bool = False


@command
class Forget(Command):
    """Remove the runs, earlier generations and ids whose time is over: about ``limit`` keys.

    The result says how many; fewer than ``limit`` means that nothing is left to remove just now. It
    also makes the group older (`raftoral.machines.retention`). Repeated, it removes what is left.
    """

    tag = "forget"
    limit: int


# ------------------------------------------------------------------ what reaches a run from outside
@command
class Signal(Command):
    """Put a packed payload into a mailbox; the same ``signal_id`` is one signal."""

    tag = "signal"
    run_id: RunId
    name: str
    signal_id: str
    payload: bytes


@command
class SetAside(Command):
    """The owner finds that a signal does not fit what the code waits for: it is kept, and not taken.

    Fenced by the epoch. Repeated, it changes nothing.
    """

    tag = "aside"
    run_id: RunId
    epoch: Epoch
    signal_id: str
    reason: str


@command
class Update(Command):
    """Put an update into a mailbox. A copy with the same ``update_id`` gets the same answer."""

    tag = "update"
    run_id: RunId
    name: str
    update_id: str
    payload: bytes


@command
class CompleteCallback(Command):
    """Complete a step by its token, once; the same completion again is fine, another is refused.

    ``value`` is a packed result, or a packed failure ``[name, message, details]``.
    """

    tag = "complete"
    token: str
    ok: bool
    value: bytes


@command
class BeatCallback(Command):
    """The holder of a token is still at it. It sets a moment; again sets a later one."""

    tag = "beat"
    token: str


# ------------------------------------------------------------------ between groups
@command
class Delivered(Command):
    """A command that comes as message ``number`` out of the outbox of ``group``.

    ``low`` is the first message that was still in that outbox. All messages below it are done, so a
    late copy of one is dropped, even if the group has forgotten what it was about.
    """

    tag = "delivered"
    group: int
    number: int
    low: int
    command: bytes


@command
class Passed(Command):
    """No message of ``group`` below ``low`` comes any more. It only moves forward."""

    tag = "passed"
    group: int
    low: int


@command
class OutboxDone(Command):
    """These messages were handled where they were sent. What is done already is passed over."""

    tag = "outbox"
    numbers: list[int]


@command
class ChildEnded(Command):
    """A child ended. Taken once: only while the child is open that message ``asked`` asked for."""

    tag = "child"
    parent_id: RunId
    generation: int
    path: str
    asked: Index
    ok: bool
    value: bytes


# ------------------------------------------------------------------ schedules
@command
class PutSchedule(Command):
    """Store a schedule (`schedules.Spec`) in place of revision ``instead_of``, 0 for none.

    The same again changes nothing. ``next_at`` is when it fires first, 0 for never. ``live`` are runs of
    it that started while it had no overlap rule.
    """

    tag = "schedule"
    schedule: str
    spec: bytes
    instead_of: Index
    next_at: Millis
    live: list[str] = field(default_factory=list)


@command
class PauseSchedule(Command):
    """Stop a schedule from firing. A ``request`` does so once."""

    tag = "pauseschedule"
    schedule: str
    reason: str
    request: str = ""


@command
class ResumeSchedule(Command):
    """Let a paused schedule fire again, first at ``next_at``. A ``request`` does so once."""

    tag = "resumeschedule"
    schedule: str
    next_at: Millis
    request: str = ""


@command
class DropSchedule(Command):
    """Remove a schedule as of ``revision`` (0: any); its runs go on. It need not exist."""

    tag = "dropschedule"
    schedule: str
    revision: Index = ANY_REVISION


@command
class Fired(Command):
    """A schedule is due at ``at``, and then at ``next_at`` (0: never).

    Taken once: only for the moment that is stored as the next, of this ``revision``. With ``missed``
    nothing begins: so many times from ``at`` on are too late to be made up for.
    """

    tag = "fired"
    schedule: str
    revision: Index
    at: Millis
    next_at: Millis
    missed: int = 0


@command
class Backfill(Command):
    """Start the runs of these times, also beside others. Fenced by the schedule's ``revision``.

    If they are ``tracked``, the overlap rule counts them until they end.
    """

    tag = "backfill"
    schedule: str
    revision: Index
    times: list[int]
    tracked: bool = False


@command
class ReportEnd(Command):
    """A schedule asks for the end of one of its runs. A copy is answered again."""

    tag = "reportend"
    run_id: RunId
    schedule: str


@command
class ScheduledLive(Command):
    """A run of a schedule is live again. After a late copy the schedule asks for its end once more."""

    tag = "scheduledlive"
    schedule: str
    run_id: RunId


@command
class ScheduledEnded(Command):
    """A run that a schedule waits for ended. Taken while the schedule waits for that run."""

    tag = "scheduledended"
    schedule: str
    run_id: RunId


@command
class NotBegun(Command):
    """Message ``number`` asked for a run that was there already, or that cannot begin.

    A schedule does not count it then. Taken while the message is in the outbox, so that a copy of this
    command, which stands in one entry with `OutboxDone`, changes nothing.
    """

    tag = "notbegun"
    number: int


# ------------------------------------------------------------------ queues
@command
class PutQueue(Command):
    """Set the limits of a queue (`raftoral.replay.effects.queues.Limits`). It sets a state.

    ``declared``: the code of an application says so; that changes nothing if it said the same before. A
    ``request`` of an operator sets them once.
    """

    tag = "queue"
    queue: str
    concurrency: int
    rate: int
    per: int
    per_key: int
    declared: bool = False
    request: str = ""


@command
class AskPermits(Command):
    """Turn ``turn`` of a session of ``node``: what it gives back, and the calls that want permits.

    ``asks`` are new numbers, each with its queue, key, priority and age. ``ended`` are sessions of
    former processes of the node. A session of ``run_id`` is that of a run which waits before it begins; it
    belongs to no node. Taken once: a turn that is not newer than the last changes nothing.
    """

    tag = "permits"
    node: NodeId
    session: str
    turn: int
    back: list[int] = field(default_factory=list)
    asks: list[int] = field(default_factory=list)
    queues: list[str] = field(default_factory=list)
    keys: list[str] = field(default_factory=list)
    priorities: list[int] = field(default_factory=list)
    since: list[int] = field(default_factory=list)
    ended: list[str] = field(default_factory=list)
    run_id: str = ""


@command
class Grant(Command):
    """A queue gives a run the permit that ``session`` asked for. It lifts no pause; a copy changes nothing."""

    tag = "grant"
    run_id: RunId
    session: str


@command
class TendQueues(Command):
    """Time has passed: end these sessions, and grant what the rates of queues allow by now.

    A session ends only if its last turn is still the one given here.
    """

    tag = "tend"
    sessions: list[str]
    turns: list[int]


# ------------------------------------------------------------------ owners
@command
class Publish(Command):
    """A member says that it is up (``incarnation`` is new after each start) and can own runs.

    ``stopped`` is an earlier incarnation that ended on purpose, so that its losses are planned.
    """

    tag = "publish"
    node: NodeId
    incarnation: str
    stopped: str = ""


@command
class TakeOver(Command):
    """``lost`` does not answer: up to ``limit`` of its runs go to those of ``members`` that are up.

    It gets no new ones. The result says how many went; if that is the limit, more may be left.
    ``planned`` says that the node stops or leaves on purpose. That holds for every run that it loses until
    it publishes again. Fenced by ``incarnation``, if it is given: a node that has restarted since keeps its runs.
    """

    tag = "takeover"
    lost: NodeId
    members: list[NodeId]
    limit: int
    planned: bool = False
    incarnation: str = ""


@command
class HandOver(Command):
    """The owner gives a run away: to ``to``, or (0) because it cannot go on, for ``reason``.

    With ``lacks`` the node does not have the code or the activities of that version, so it gets no
    new runs of it until it starts again. ``cut`` says that attempts are under way, which end with
    it; ``planned``, that their loss does not count towards parking. Fenced by the epoch.
    """

    tag = "handover"
    run_id: RunId
    epoch: Epoch
    reason: str
    to: NodeId
    lacks: bool = False
    cut: bool = False
    planned: bool = False


@command
class Migrate(Command):
    """Let a live run go on with another version, which repeats its history.

    Fenced by the epoch and by ``chain``, the digest of the history that was compared. It is a new epoch, so
    nothing that the old code has on its way is taken any more.
    """

    tag = "migrate"
    run_id: RunId
    epoch: Epoch
    chain: bytes
    version: Version
    meaning_hash: str
    catalog_index: Index


@command
class OwnSlots(Command):
    """The group owns exactly these slots, a bitmap of 128 bytes. It sets a state."""

    tag = "slots"
    bitmap: bytes


# ------------------------------------------------------------------ group 0
REPLICAS: Final = 3
"""The voters of an execution group, unless the cluster has another number."""


@command
class FormCluster(Command):
    """The first command of a cluster: its id, its fixed number of execution groups, its format and replicas."""

    tag = "form"
    cluster: str
    groups: int
    format: int = OLDEST
    replicas: int = REPLICAS


@command
class SetReplicas(Command):
    """Each execution group is to have this many voters; the planner adds or drops them."""

    tag = "replicas"
    replicas: int


@command
class Promoted(Command):
    """The node that was added to a group has caught up and votes, so the next group may grow."""

    tag = "promoted"
    group: GroupId
    node: NodeId


@command
class AddNode(Command):
    """Give a node its id. The same ``nonce`` gets the same id, so joining can be repeated.

    ``replaces`` is the node that it was before it lost its disk: that one is to leave, and it gets its name
    and its places; 0 for none. ``in_memory``: it has no disk, so it does not vote if
    another node has one.
    """

    tag = "node"
    nonce: str
    name: str
    address: str
    http: str
    replaces: NodeId = NOBODY
    in_memory: bool = False


@command
class MoveNode(Command):
    """A node is reached at another address, or its HTTP at another."""

    tag = "move"
    node: NodeId
    address: str
    http: str


@command
class RemoveNode(Command):
    """A node is to leave: it gets nothing new, and its places in groups go to some of ``living``.

    Its attempts have ``grace`` milliseconds to end; 0 leaves that to the nodes' setting.
    """

    tag = "remove"
    node: NodeId
    living: list[NodeId]
    grace: int = 0


@command
class FillGroups(Command):
    """Give the free places in groups to some of ``living``."""

    tag = "fill"
    living: list[NodeId]


@command
class Placed(Command):
    """A group reports its members, learners included, as of an index of its own log."""

    tag = "placed"
    group: GroupId
    index: Index
    members: list[NodeId]


@command
class MoveMember(Command):
    """``out`` gives its place in a group to ``into``, so that places are spread evenly.

    With `NOBODY` for one of them, the group grows or shrinks towards the cluster's number of replicas.
    """

    tag = "movemember"
    group: GroupId
    out: NodeId
    into: NodeId


@command
class Closed(Command):
    """A node has removed its data of a group that it was moved out of; it may come back as new.

    ``index`` is that of the `Placed` which told it that it is out: a late copy changes nothing.
    """

    tag = "closed"
    group: GroupId
    node: NodeId
    index: Index


@command
class SetZone(Command):
    """A node stands in a zone: what may fail together, such as a rack or a data centre."""

    tag = "zone"
    node: NodeId
    zone: str


@command
class UseFormat(Command):
    """From now on nodes write what only ``release`` and newer ones read (`raftoral.formats`).

    ``nodes`` have said that they can, and that they will never run an older one again. Refused if there are
    others.
    """

    tag = "format"
    format: int
    release: str
    nodes: list[NodeId]


@command
class ForgetNode(Command):
    """A node that leaves is in no execution group any more: the cluster goes on without it."""

    tag = "gone"
    node: NodeId


@command
class DeployVersion(Command):
    """Add a definition (`raftoral.registry.definition.Definition.encode`)."""

    tag = "deploy"
    definition: bytes


@command
class AmendVersion(Command):
    """Put other code under a deployed version, whose meaning is still ``instead_of``.

    The same again changes nothing.
    """

    tag = "amend"
    definition: bytes
    instead_of: str


@command
class DeployAll(Command):
    """Add definitions, all or none; see `raftoral.registry.catalog.add_all`."""

    tag = "deployall"
    definitions: list[bytes]
    checked_against: list[str]
    by: str
    note: str = ""
    checks: list[str] = field(default_factory=list)
    percent: int = 100
    limit: list[int] = field(default_factory=list)


@command
class SetStanding(Command):
    """Activate, retire or remove a version; see `raftoral.registry.catalog.stand`."""

    tag = "standing"
    name: str
    version: int
    state: str
    by: str
    note: str = ""
    percent: int = 100
    limit: list[int] = field(default_factory=list)


@command
class RollBack(Command):
    """Retire a canary that is beyond its failure limit; see `raftoral.registry.catalog.roll_back`."""

    tag = "rollback"
    name: str
    version: int
    since: int
    bad: int
    total: int


@command
class Enact(Command):
    """Let new runs take a draft, since enough nodes have its code; see `raftoral.registry.catalog`."""

    tag = "enact"
    name: str
    version: int


@command
class AddToken(Command):
    """Store the digest of a token that is valid for ``lifetime`` milliseconds."""

    tag = "addtoken"
    digest: str
    name: str
    scopes: list[str]
    lifetime: int


@command
class Revoke(Command):
    """Accept a token or a certificate no more; see `raftoral.machines.tokens`."""

    tag = "revoke"
    id: str
    is_certificate: bool


@command
class CountRuns(Command):
    """Count up to ``limit`` more runs by workflow; see `raftoral.machines.counters`."""

    tag = "count"
    limit: int


@command
class KeepOwners(Command):
    """From now on keep which nodes owned each run; see `raftoral.machines.audit`."""

    tag = "owners"


@command
class By(Command):
    """A command about one run, with the name of ``who`` asks for it."""

    tag = "by"
    who: str
    command: bytes


@command
class UseCodec(Command):
    """From now on new runs are encrypted, by the codec that has this ``mark``. Another one is refused."""

    tag = "codec"
    mark: bytes


@command
class ReportKeys(Command):
    """The ``ids`` in the key file of a node, in its order; see `raftoral.machines.encryption_keys`. It sets a state."""

    tag = "keys"
    node: NodeId
    source: str
    ids: list[bytes]


@command
class Legacy(Command):
    """An entry that was in the log when its node was migrated (`raftoral.machines.legacy`). Never proposed."""

    tag = "legacy"
    command: bytes


@command
class Retain(Command):
    """Give up to ``limit`` migrated runs their retention. Repeated, it takes those that are left."""

    tag = "retain"
    retention: Millis
    id_retention: Millis
    limit: int


ALL: Final[tuple[type[Command], ...]] = (
    StartRun, Settle, Many, Cancel, Terminate, SkipStep, Pause, Resume, Park, RetryRun, Adopt, Forget,
    Signal, SetAside, Update, CompleteCallback, BeatCallback,
    Delivered, Passed, OutboxDone, ChildEnded,
    PutSchedule, PauseSchedule, ResumeSchedule, DropSchedule, Fired, Backfill, ScheduledEnded, NotBegun,
    PutQueue, AskPermits, TendQueues, Publish, TakeOver, HandOver, Migrate, OwnSlots,
    FormCluster, AddNode, MoveNode, RemoveNode, FillGroups, Placed, ForgetNode, DeployVersion, AmendVersion,
    SetReplicas, Promoted,
    MoveMember, Closed, SetZone, UseFormat, DeployAll, SetStanding, Enact, RollBack, AddToken, Revoke, CountRuns,
    KeepOwners, By, Legacy, Retain,
    ReportEnd, ScheduledLive,
    Grant, ReportKeys, UseCodec,
)  # fmt: skip

decode: Final = Decoder(ALL).decode
"""Returns the command of log bytes; `UsageError` if they hold none, `ReleaseTooOld` for a newer one."""


# ------------------------------------------------------------------ mixed releases
def needed_format(data: bytes) -> int:
    """Return the format that a node must read to take a command, with all that is in it."""
    command = decode(data)
    names = [each.name for each in fields(command)]
    found = [_needed(command.tag, names[: len(unpack_record(data)) - 1])]
    match command:
        case Many(many):
            found += map(needed_format, many)
        case Delivered() | By():
            found.append(needed_format(command.command))
        case Settle() | Adopt():
            for event in map(history.take, command.events):
                found.append(_needed(history.named(event), event._fields[: len(trimmed(event))]))
        case _:
            pass  # It holds no other.
    return max(found)


def _needed(name: str, present: Iterable[str]) -> int:
    """Return what the table says of one command or event, and of the fields that its bytes have."""
    return max(NEEDS.get(each, OLDEST) for each in (name, *(f"{name}.{one}" for one in present)))
