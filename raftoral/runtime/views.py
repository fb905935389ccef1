"""The state of runs, nodes and schedules: plain values for callers, the HTTP API and the CLI."""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, cast

if TYPE_CHECKING:
    from raftoral.values import Value
else:
    # At run time the views are read from JSON and described as schemas, and a recursive alias of
    # texts has no schema; `Value` is checked where values are made.
    Value = Any

Status: TypeAlias = Literal[
    "running", "paused", "parked", "completed", "failed", "cancelled", "terminated"
]
"""``paused``: its owner begins nothing more until it is resumed. ``parked``: no member of the group
can go on with the run. Its `reason` says why. The last four are over.
"""


Policy: TypeAlias = Literal["join", "reject", "retry_failed"]
"""What a start does if its id is taken: see `raftoral.machines.commands.StartRun`."""


Overlap: TypeAlias = Literal["skip", "buffer_one", "allow", "cancel_other", "terminate_other"]
"""What a schedule does with a time that comes while its last run goes on: leave it out; begin
behind it (one waits); begin beside it; cancel or terminate it, and begin then.
"""


@dataclass(frozen=True, slots=True)
class ErrorView:
    """A failure as data: the name, the message and the declared fields.

    ``where`` is the line of the activity that raised it, such as ``shop.py:41 in charge``, if it is known.
    """

    name: str
    message: str = ""
    details: dict[str, Value] = field(default_factory=dict)
    where: str = ""


@dataclass(frozen=True, slots=True)
class AttemptView:
    """A step that is being attempted, or waits for its next attempt.

    ``attempt`` began ``running_ms`` ago, or begins in ``next_ms``; both are 0 while the run is paused or
    parked. ``error`` is the last failure of the step, ``heartbeat`` the last details of an attempt. Before
    its first attempt a step may wait in a ``queue``.
    """

    path: str
    activity: str
    attempt: int
    running_ms: int = 0
    next_ms: int = 0
    error: str = ""
    heartbeat: Value = None
    queue: str = ""

    def plain(self) -> dict[str, Any]:
        """Return the fields as a map."""
        plain = {each.name: getattr(self, each.name) for each in fields(self)}
        if not self.queue:
            del plain["queue"]  # Nodes of older releases do not know it.
        return plain


@dataclass(frozen=True, slots=True)
class RunView:
    """One run as its group knows it. Times are milliseconds since 1970 on the group's clock.

    ``events`` counts those of this ``generation``. ``parent`` is the run or schedule that asked for
    it. ``attributes`` are the cells that runs are listed by, and their values. ``set_aside`` names the
    signals that did not fit what the code waited for, and why. ``attempts`` are the steps that are being
    attempted, the first twenty of them; lists of runs leave them out. ``unconfirmed``: the run's group has
    no majority now, so this is the copy of one node, which may be old.
    """

    id: str
    name: str
    version: int
    status: Status
    group: int
    owner: int
    epoch: int
    events: int
    started_at: int
    ended_at: int | None = None
    result: Value = None
    error: ErrorView | None = None
    reason: str = ""
    waiting_for: str = ""
    generation: int = 0
    parent: str = ""
    attributes: dict[str, Value] = field(default_factory=dict)
    set_aside: list[str] = field(default_factory=list)
    attempts: list[AttemptView] = field(default_factory=list)
    unconfirmed: bool = False

    @property
    def ended(self) -> bool:
        """Return whether the run has ended."""
        return self.status in ("completed", "failed", "cancelled", "terminated")


def plain_run(view: RunView) -> Value:
    """Return a view as a map that a message can hold."""
    # Not `asdict`, which would take an amount of money in the result apart.
    plain: dict[str, Any] = {each.name: getattr(view, each.name) for each in fields(view)}
    if view.error is not None:
        plain["error"] = {each.name: getattr(view.error, each.name) for each in fields(view.error)}
    plain["attempts"] = [each.plain() for each in view.attempts]
    if not view.unconfirmed:
        del plain["unconfirmed"]  # Nodes of older releases do not know it.
    return plain


def run_of(plain: Value) -> RunView:
    """Return the view that `plain_run` made a map of."""
    known = dict(cast("dict[str, Any]", plain))
    error = known["error"]
    known["error"] = None if error is None else ErrorView(**error)
    known["attempts"] = [AttemptView(**each) for each in known["attempts"]]
    return RunView(**known)


@dataclass(frozen=True, slots=True)
class SpecView:
    """What a schedule starts, and when.

    ``version`` 0 is the newest each time; ``input`` is a map by name or a list by position. ``when``
    is a cron expression or an interval (`raftoral.runtime.services.calendars.Calendar`), by the clock of
    ``zone``. Only times from ``start_at`` to ``end_at`` count (milliseconds since 1970, 0 for no
    bound), and none that is more than ``catch_up_ms`` late (0: however late). ``overlap`` says what
    happens while the last run goes on: `Overlap`.
    """

    name: str
    when: str
    input: Value = field(default_factory=dict)
    version: int = 0
    zone: str = "UTC"
    overlap: Overlap = "skip"
    start_at: int = 0
    end_at: int = 0
    catch_up_ms: int = 0

    def plain(self) -> dict[str, Any]:
        """Return the fields as a map."""
        return {each.name: getattr(self, each.name) for each in fields(self)}


@dataclass(frozen=True, slots=True)
class QueueView:
    """A queue: its limits (None: no limit), and how many calls run and wait now.

    Up to ``rate`` calls begin in any ``per_ms`` milliseconds. One that is not ``declared`` begins nothing.
    """

    name: str
    concurrency: int | None = None
    rate: int | None = None
    per_ms: int = 1_000
    per_key: int | None = None
    running: int = 0
    waiting: int = 0
    declared: bool = True


@dataclass(frozen=True, slots=True)
class ScheduleView:
    """One schedule as its group knows it. Times are milliseconds since 1970, 0 for none.

    ``current`` is the run that the next one has to wait for, ``waiting_at`` the time of the one that
    does. ``fired`` counts the runs that it began, ``left_out`` the times that have none, ``missed``
    those that came while the group had no leader, and whose runs have yet to begin.
    """

    id: str
    spec: SpecView
    revision: int
    next_at: int = 0
    paused: bool = False
    reason: str = ""
    current: str = ""
    waiting_at: int = 0
    last_at: int = 0
    fired: int = 0
    left_out: int = 0
    missed: int = 0

    def plain(self) -> dict[str, Any]:
        """Return the fields as maps."""
        plain = {each.name: getattr(self, each.name) for each in fields(self)}
        return {**plain, "spec": self.spec.plain()}


@dataclass(frozen=True, slots=True)
class HistoryView:
    """The settled steps of one run: canonical bytes of each event, and their digest.

    ``times`` say when each event was settled: milliseconds since 1970 on the group's clock.

    ``kind``, ``source`` and ``ir`` are those of the definition that it is pinned to, so that an
    exported history can be stepped through anywhere. ``stored`` are the events of an encrypted run as its
    group keeps them; an export holds only those.
    """

    run_id: str
    name: str
    version: int
    meaning_hash: str
    node: int
    events: list[bytes]
    times: list[int]
    sha256: str
    kind: str = ""
    source: str = ""
    ir: bytes = b""
    stored: list[bytes] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class DefinitionView:
    """One deployed version. ``new`` says whether this call added it.

    New runs take the newest version whose ``state`` is ``active``, or ``percent`` of them do. One that is
    ``retiring`` takes none, and its runs go on. ``by`` said so ``at`` (milliseconds since 1970, 0 if that
    is not known), with a ``note``.
    """

    name: str
    version: int
    kind: str
    meaning_hash: str
    new: bool = False
    state: str = "active"
    percent: int = 100
    at: int = 0
    by: str = ""
    note: str = ""


@dataclass(frozen=True, slots=True)
class NodeView:
    """One node of the cluster, seen from the node that answers.

    ``groups`` are those that have it as a member or are meant to; ``leaving``: it is on its way out;
    ``in_memory``: it has no data folder; ``stopped``: it was told to stop, less than a minute ago.
    ``release`` is the one that it runs, or ran when it was last heard; empty if that is not known.
    ``wrong_clock_ms`` is how far its clock is ahead of the median of all, if so far that the node leads
    nothing; else 0. ``disk_free`` and ``disk_size`` are bytes, 0 if it has no disk or has not told yet. Its
    certificate, and that of its authority, end at ``certificate_until`` and ``authority_until``
    (milliseconds since 1970, 0 for none). ``gaps`` says which Python workflows its application lacks, and which
    function differs, where it has other code than was deployed.
    """

    id: int
    name: str
    address: str
    http: str
    alive: bool
    this: bool
    role: str
    groups: list[int]
    owned_runs: int = 0
    clock_offset_ms: int = 0
    leaving: bool = False
    zone: str = ""
    release: str = ""
    wrong_clock_ms: int = 0
    disk_free: int = 0
    disk_size: int = 0
    certificate_until: int = 0
    authority_until: int = 0
    in_memory: bool = False
    stopped: bool = False
    gaps: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class GroupView:
    """One Raft group, seen from the node that answers (``member`` False: from afar).

    ``meant`` are the nodes that are to be its voters; while they differ from ``members``, it changes.
    ``difference`` says which members have another state than the others; empty if none is known.
    From afar, what only members know is 0 if none of them answers.
    """

    id: int
    members: list[int]
    learners: list[int]
    leader: int
    term: int
    commit: int
    applied: int
    member: bool
    live_runs: int = 0
    meant: list[int] = field(default_factory=list)
    parked_runs: int = 0
    difference: str = ""


Severity: TypeAlias = Literal["error", "warning", "note"]
"""``error``: something does not work now. ``warning``: something will not, if nothing is done."""


@dataclass(frozen=True, slots=True)
class WarningView:
    """Something about the cluster that a person should know.

    ``code`` never changes; ``text`` says what it is and what follows from it, ``hint`` what to do. ``node`` or
    ``group`` is what it is about, if that is one.
    """

    code: str
    severity: Severity
    text: str
    hint: str = ""
    node: int | None = None
    group: int | None = None


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The cluster as one node sees it.

    ``waiting`` says what this node waits for before it can serve requests; empty if it can. ``plan``
    says which place moves next between nodes, and why. ``warnings`` begin with the worst. ``format`` is what
    nodes write now (`raftoral.formats`); ``upgrade`` says what is left to do to get to a newer one, if some node
    reads one.
    """

    cluster: str
    node: int
    name: str
    data: str
    groups: list[GroupView]
    nodes: list[NodeView]
    definitions: int
    warnings: list[WarningView] = field(default_factory=list)
    waiting: str = ""
    plan: str = ""
    format: int = 1
    upgrade: str = ""


@dataclass(frozen=True, slots=True)
class TokenView:
    """A token without its secret. ``state`` is valid, expired or revoked; times are milliseconds since 1970."""

    id: str
    name: str
    scopes: list[str]
    created_at: int
    expires_at: int
    state: str


@dataclass(frozen=True, slots=True)
class CountView:
    """A number of runs, and what they have in common; what they were not counted by is empty."""

    runs: int
    status: str = ""
    workflow: str = ""
    step: str = ""
