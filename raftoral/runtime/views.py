"""The state of runs, nodes and schedules: plain values for callers, the HTTP API and the CLI."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field, fields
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
class StandingView:
    """A step that a run waits for, or has failed by. Times are milliseconds since 1970; 0 is none or unknown.

    ``kind`` is compute, signal, update, call, callback or sleep, and ``name`` the activity, signal, update or workflow.
    ``line`` is that of the stored source, or of the Python file. At ``due`` the wait ends, or ``attempt`` begins, one ``of`` so many.
    ``error`` and ``message`` are the last failure. Before its first attempt a step may wait in a ``queue``.
    """

    path: str
    kind: str
    name: str
    line: int = 0
    since: int = 0
    due: int = 0
    attempt: int = 0
    of: int = 0
    error: str = ""
    message: str = ""
    queue: str = ""


@dataclass(frozen=True, slots=True)
class OwnerView:
    """A node owned a run from the event at ``position`` and the time ``at`` on; 0 is no node."""

    position: int
    node: int
    at: int


@dataclass(frozen=True, slots=True)
class ActionView:
    """Who changed a run, when, and by what: ``retry``, ``signal approved``."""

    at: int
    by: str
    what: str


@dataclass(frozen=True, slots=True)
class RunView:
    """One run as its group knows it. Times are milliseconds since 1970 on the group's clock.

    ``events`` counts those of this ``generation``. ``parent`` is the run or schedule that asked for
    it. ``attributes`` are the cells that runs are listed by, and their values. ``set_aside`` names the
    signals that did not fit what the code waited for, and why. ``attempts`` are the steps that are being
    attempted, the first twenty of them; lists of runs leave them out. ``unconfirmed``: the run's group has
    no majority now, so this is the copy of one node, which may be old.

    ``standing`` are the first twenty steps that it waits for, or the one that it failed by; a list may lack them for a
    run that has just begun. Its error is ``declared`` if the workflow lists it under ``raises``. It is paused while it
    waits in a ``queue``. Only `show` has ``owners`` and ``actions``, the last 32 of each.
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
    standing: list[StandingView] = field(default_factory=list)
    declared: bool = False
    queue: str = ""
    owners: list[OwnerView] = field(default_factory=list)
    actions: list[ActionView] = field(default_factory=list)

    @property
    def ended(self) -> bool:
        """Return whether the run has ended."""
        return self.status in ("completed", "failed", "cancelled", "terminated")


_LISTS: dict[str, type] = {"standing": StandingView, "owners": OwnerView, "actions": ActionView}


def plain_run(view: RunView) -> Value:
    """Return a view as a map that a message can hold."""
    # Not `asdict`, which would take an amount of money in the result apart.
    plain: dict[str, Any] = {each.name: getattr(view, each.name) for each in fields(view)}
    if view.error is not None:
        plain["error"] = {each.name: getattr(view.error, each.name) for each in fields(view.error)}
    plain["attempts"] = [each.plain() for each in view.attempts]
    for name in _LISTS:
        plain[name] = [*map(asdict, plain[name])]
    for name in ("unconfirmed", "declared", "queue", *_LISTS):
        if not plain[name]:
            del plain[name]  # Nodes of older releases do not know it.
    return plain


def run_of(plain: Value) -> RunView:
    """Return the view that `plain_run` made a map of."""
    known = dict(cast("dict[str, Any]", plain))
    error = known["error"]
    known["error"] = None if error is None else ErrorView(**error)
    known["attempts"] = [AttemptView(**each) for each in known["attempts"]]
    for name, kind in _LISTS.items():
        known[name] = [kind(**each) for each in known.get(name, ())]
    return RunView(**known)


@dataclass(frozen=True, slots=True)
class SpecView:
    """What a schedule starts, and when.

    ``version`` 0 is the newest each time; ``input`` is a map by name or a list by position. ``when``
    is a cron expression or an interval (`raftoral.runtime.schedules.calendars.Calendar`), by the clock of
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
class RecentView:
    """A run of a schedule."""

    id: str
    status: str


@dataclass(frozen=True, slots=True)
class ScheduleView:
    """One schedule as its group knows it. Times are milliseconds since 1970, 0 for none.

    ``current`` is the run that the next one has to wait for, ``waiting_at`` the time of the one that
    does. ``fired`` counts the runs that it began, ``left_out`` the times that have none, ``missed``
    those that came while the group had no leader, and whose runs have yet to begin. The list of all schedules
    has the seven ``recent`` runs of each, the newest last.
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
    recent: list[RecentView] = field(default_factory=list, compare=False)

    def plain(self) -> dict[str, Any]:
        """Return the fields as maps."""
        plain = {each.name: getattr(self, each.name) for each in fields(self)}
        del plain["recent"]  # They are in other groups.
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
    is not known), with a ``note``. ``check`` is what came of replaying runs on it before it was deployed.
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
    check: str = ""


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
    From afar, what only members know is 0 if none of them answers. ``behind`` is how many committed entries
    each of the members and then of the learners lacks, as the leader knows it; empty if it does not answer.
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
    behind: list[int] = field(default_factory=list)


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
    version: int = 0
    line: int = 0


@dataclass(frozen=True, slots=True)
class CauseView:
    """So many ``runs`` need a person for one cause, the first of them ``since`` then (milliseconds since 1970).

    ``kind`` is failed, parked, failing (a step is at its fifth attempt or later), waits (for a signal) or paused.
    ``where`` is a filter that finds them, with all other paused or parked runs of their version. ``message`` and
    ``due`` are those of the first of the ``examples``.
    """

    kind: str
    workflow: str
    version: int
    step: str
    error: str
    runs: int
    examples: list[str]
    since: int
    where: str
    message: str = ""
    due: int = 0


@dataclass(frozen=True, slots=True)
class AttentionView:
    """What needs a person, the most urgent first: up to 100 causes, and whether there are ``more``.

    The runs of ``silent`` nodes that wait or keep failing are missing, until they have another owner.
    """

    causes: list[CauseView]
    more: bool = False
    silent: list[int] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class WorkflowView:
    """A deployed version for people and forms.

    ``source`` begins at ``first_line`` of ``file``. ``schemas`` has the JSON schemas of input, result, signals and
    updates, and their components. ``picture`` is SVG without styles, and empty if the workflow cannot be drawn.
    """

    name: str
    version: int
    kind: str
    source: str
    file: str
    first_line: int
    raises: list[str]
    schemas: dict[str, Any]
    picture: str


@dataclass(frozen=True, slots=True)
class BranchView:
    """Where the workflow or one of its branches stands: a ``place`` (``line:column``), and the step that it ``asks`` for.

    ``values`` are its variables as texts; those of a branch only if the workflow itself has other ones.
    """

    name: str
    place: str
    asks: str
    values: dict[str, str]
    changed: list[str]


@dataclass(frozen=True, slots=True)
class StopView:
    """A run after ``position`` events; the last of them came ``at`` that time.

    ``mark`` is ``retry`` or ``failed`` if it was a failure. ``steps`` has for each place how often its step was done, how
    often it failed, and how many attempts were repeated.
    """

    position: int
    at: int
    title: str
    detail: str
    mark: str
    branches: list[BranchView]
    steps: dict[str, list[int]]


@dataclass(frozen=True, slots=True)
class LaneView:
    """All events of one step or checkpoint, from position ``first`` to ``last``.

    ``columns`` has a letter for each event of the run, or for each of 200 parts of a longer one: ``.`` none, ``b`` begun,
    ``o`` done, ``r`` to be repeated, ``x`` failed. ``labels`` are the first values of a checkpoint, by position.
    """

    name: str
    kind: str
    place: str
    first: int
    last: int
    columns: str
    summary: str
    labels: dict[str, str]


@dataclass(frozen=True, slots=True)
class ReplayView:
    """Some ``stops`` of a run that has so many ``events``, and what is true of all of them.

    ``reached`` says after how many events the code first came to each place; with ``!`` behind it, raised an error there.
    ``failures`` are the first positions that have a mark. ``problem`` says why places and values are missing, if they are.
    """

    run: str
    generation: int
    events: int
    workflow: WorkflowView
    stops: list[StopView]
    lanes: list[LaneView]
    reached: dict[str, int]
    failures: list[int]
    problem: str = ""
