"""The state of runs, nodes and schedules: plain values for callers, the HTTP API and the CLI."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import asdict, astuple, dataclass, field, fields
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypeAlias, cast

from raftoral.runtime.marks import Public, Secret  # noqa: TC001 - read at run time

if TYPE_CHECKING:
    from raftoral.errors import WorkflowFailed
    from raftoral.values import Value
else:
    # At run time the views are read from JSON and described as schemas, and a recursive alias of
    # texts has no schema; `Value` is checked where values are made.
    Value = Any

Status: TypeAlias = Literal[
    "running", "paused", "parked", "completed", "failed", "cancelled", "terminated"
]
"""``paused``: its owner starts nothing more until it is resumed. ``parked``: no member of the group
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
    ``traceback`` has its causes and the application's frames.
    """

    name: Public[str]
    message: Secret[str] = ""
    details: Secret[dict[str, Value]] = field(default_factory=dict)
    where: Secret[str] = ""
    traceback: Secret[str] = ""

    @classmethod
    def of(cls, error: WorkflowFailed) -> ErrorView:
        """Return the view of a failure."""
        return cls(error.name, error.message, error.details, error.where, error.traceback)


@dataclass(frozen=True, slots=True)
class AttemptView:
    """A step that is being attempted, or waits for its next attempt.

    ``attempt`` started ``running_ms`` ago, or starts in ``next_ms``; both are 0 while the run is paused or
    parked. ``error`` is the last failure of the step, ``heartbeat`` the last details of an attempt. Before
    its first attempt a step may wait in a ``queue``. ``error_name`` is the name of the last failure alone,
    ``traceback`` has its causes and frames.
    """

    path: Public[str]
    activity: Public[str]
    attempt: Public[int]
    running_ms: Public[int] = 0
    next_ms: Public[int] = 0
    error: Secret[str] = ""
    heartbeat: Secret[Value] = None
    queue: Public[str] = ""
    error_name: Public[str] = ""
    traceback: Secret[str] = ""

    def plain(self, *, newest: bool = False) -> dict[str, Any]:
        """Return the fields as a map; see `plain_run`."""
        plain = {each.name: getattr(self, each.name) for each in fields(self)}
        if not newest:
            del plain["error_name"], plain["traceback"]
        if not self.queue:
            del plain["queue"]  # Nodes of older releases do not know it.
        return plain


@dataclass(frozen=True, slots=True)
class StandingView:
    """A step that a run waits for, or has failed by. Times are milliseconds since 1970; 0 is none or unknown.

    ``kind`` is compute, signal, update, call, callback or sleep, and ``name`` the activity, signal, update or workflow.
    ``line`` is that of the stored source, or of the Python file. At ``due`` the wait ends, or ``attempt`` starts, one ``of`` so many.
    ``error`` and ``message`` are the last failure. Before its first attempt a step may wait in a ``queue``.
    """

    path: Public[str]
    kind: Public[str]
    name: Public[str]
    line: Public[int] = 0
    since: Public[int] = 0
    due: Public[int] = 0
    attempt: Public[int] = 0
    of: Public[int] = 0
    error: Public[str] = ""
    message: Secret[str] = ""
    queue: Public[str] = ""


@dataclass(frozen=True, slots=True)
class OwnerView:
    """A node owned a run from the event at ``position`` and the time ``at`` on; 0 is no node."""

    position: Public[int]
    node: Public[int]
    at: Public[int]


@dataclass(frozen=True, slots=True)
class ActionView:
    """Who changed a run, when, and by what: ``retry``, ``signal approved``."""

    at: Public[int]
    by: Public[str]
    what: Public[str]


@dataclass(frozen=True, slots=True)
class RunView:
    """One run as its group knows it. Times are milliseconds since 1970 on the group's clock.

    ``events`` counts those of this ``generation``. ``parent`` is the run or schedule that requested
    it. ``attributes`` are the cells that runs are listed by, and their values. ``set_aside`` names the
    signals that did not match what the code waited for, and why. ``attempts`` are the steps that are being
    attempted, the first twenty of them; lists of runs leave them out. ``unconfirmed``: the run's group has
    no majority now, so this is the copy of one node, which may be old.

    ``standing`` are the first twenty steps that it waits for, or the one that it failed by; a list may lack them for a
    run that has just started. Its error is ``declared`` if the workflow lists it under ``raises``. It is paused while it
    waits in a ``queue``. Only `show` has ``owners`` and ``actions``, the last 32 of each. An ``unassigned`` run is
    parked only until a member of its group is up.
    """

    id: Public[str]
    name: Public[str]
    version: Public[int]
    status: Public[Status]
    group: Public[int]
    owner: Public[int]
    epoch: Public[int]
    events: Public[int]
    started_at: Public[int]
    ended_at: Public[int | None] = None
    result: Secret[Value] = None
    error: Public[ErrorView | None] = None
    reason: Secret[str] = ""
    waiting_for: Secret[str] = ""
    generation: Public[int] = 0
    parent: Public[str] = ""
    attributes: Secret[dict[str, Value]] = field(default_factory=dict)
    set_aside: Secret[list[str]] = field(default_factory=list)
    attempts: Public[list[AttemptView]] = field(default_factory=list)
    unconfirmed: Public[bool] = False
    standing: Public[list[StandingView]] = field(default_factory=list)
    declared: Public[bool] = False
    queue: Public[str] = ""
    owners: Public[list[OwnerView]] = field(default_factory=list)
    actions: Public[list[ActionView]] = field(default_factory=list)
    unassigned: Public[bool] = False

    @property
    def blocked(self) -> bool:
        """Return whether the run is parked and does not resume when a node is up."""
        return self.status == "parked" and not (
            self.unassigned or is_unassigned(self.status, self.reason)
        )

    @property
    def ended(self) -> bool:
        """Return whether the run has ended."""
        return self.status in ("completed", "failed", "cancelled", "terminated")


def is_unassigned(status: str, reason: str) -> bool:
    """Return whether a run is parked for lack of a member, by the constant that is stored as its reason."""
    if status != "parked":
        return False
    from raftoral.machines.owners import NOBODY_YET  # Late: clients seldom need it.

    return reason == NOBODY_YET


_LISTS: dict[str, type] = {"standing": StandingView, "owners": OwnerView, "actions": ActionView}


def plain_run(view: RunView, *, newest: bool = False) -> Value:
    """Return a view as a map that a message can hold; with the fields of format 3 only if ``newest``."""
    # Not `asdict`, which would take an amount of money in the result apart.
    plain: dict[str, Any] = {each.name: getattr(view, each.name) for each in fields(view)}
    if view.error is not None:
        plain["error"] = {each.name: getattr(view.error, each.name) for each in fields(view.error)}
        if not view.error.traceback:
            del plain["error"]["traceback"]  # Nodes of older releases do not know it.
    plain["attempts"] = [each.plain(newest=newest) for each in view.attempts]
    del plain["unassigned"]  # It follows from the reason.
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
    names = {each["path"]: each["error"] for each in known.get("standing", ())}
    known["attempts"] = [
        AttemptView(**{"error_name": names.get(each["path"], ""), **each})
        for each in known["attempts"]
    ]
    known["unassigned"] = is_unassigned(known["status"], known["reason"])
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
    happens while the last run is still running: `Overlap`.
    """

    name: Public[str]
    when: Public[str]
    input: Secret[Value] = field(default_factory=dict)
    version: Public[int] = 0
    zone: Public[str] = "UTC"
    overlap: Public[Overlap] = "skip"
    start_at: Public[int] = 0
    end_at: Public[int] = 0
    catch_up_ms: Public[int] = 0

    def plain(self) -> dict[str, Any]:
        """Return the fields as a map."""
        return {each.name: getattr(self, each.name) for each in fields(self)}


@dataclass(frozen=True, slots=True)
class QueueView:
    """A queue: its limits (None: no limit), and how many calls run and wait now.

    Up to ``rate`` calls start in any ``per_ms`` milliseconds. One that is not ``declared`` starts nothing.
    """

    name: Public[str]
    concurrency: Public[int | None] = None
    rate: Public[int | None] = None
    per_ms: Public[int] = 1_000
    per_key: Public[int | None] = None
    running: Public[int] = 0
    waiting: Public[int] = 0
    declared: Public[bool] = True


@dataclass(frozen=True, slots=True)
class RecentView:
    """A run of a schedule."""

    id: Public[str]
    status: Public[str]


@dataclass(frozen=True, slots=True)
class ScheduleView:
    """One schedule as its group knows it. Times are milliseconds since 1970, 0 for none.

    ``current`` is the run that the next one has to wait for, ``waiting_at`` the time of the one that
    does. ``fired`` counts the runs that it started, ``left_out`` the times that have none, ``missed``
    those that came while the group had no leader, and whose runs have yet to start. The list of all schedules
    has the seven ``recent`` runs of each, the newest last. ``warning`` says how its times differ from what
    ``when`` and ``zone`` suggest, if they do.
    """

    id: Public[str]
    spec: Public[SpecView]
    revision: Public[int]
    next_at: Public[int] = 0
    paused: Public[bool] = False
    reason: Secret[str] = ""
    current: Public[str] = ""
    waiting_at: Public[int] = 0
    last_at: Public[int] = 0
    fired: Public[int] = 0
    left_out: Public[int] = 0
    missed: Public[int] = 0
    recent: Public[list[RecentView]] = field(default_factory=list, compare=False)
    warning: Public[str] = ""

    def plain(self) -> dict[str, Any]:
        """Return the fields as maps."""
        plain = {each.name: getattr(self, each.name) for each in fields(self)}
        del plain["recent"]  # They are in other groups.
        del plain["warning"]  # It follows from the spec.
        return {**plain, "spec": self.spec.plain()}


class Steps(NamedTuple):
    """Some settled steps of one generation of a run, from ``position`` on, as canonical bytes.

    ``times`` say when each was settled. ``complete`` says that the run has ended with the last of
    them.
    """

    generation: int
    position: int
    events: list[bytes]
    times: list[int]
    complete: bool


@dataclass(frozen=True, slots=True)
class HistoryView:
    """The settled steps of one run: canonical bytes of each event, and their digest.

    ``times`` say when each event was settled: milliseconds since 1970 on the group's clock.

    ``kind``, ``source`` and ``ir`` are those of the definition that it is pinned to, so that an
    exported history can be stepped through anywhere. ``stored`` are the events of an encrypted run as its
    group keeps them; an export holds only those.
    """

    run_id: Public[str]
    name: Public[str]
    version: Public[int]
    meaning_hash: Public[str]
    node: Public[int]
    events: Secret[list[bytes]]
    times: Public[list[int]]
    sha256: Secret[str]
    kind: Public[str] = ""
    source: Public[str] = ""
    ir: Public[bytes] = b""
    stored: Secret[list[bytes]] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class CheckView:
    """The result of replaying some ``runs`` with equal histories on a version, before it was deployed.

    ``kind`` says whether they were live or had ended; ``example`` is the id of one. Unless the code
    ``fits``, ``misfit`` says where it leaves their history.
    """

    kind: Public[str]
    version: Public[int]
    example: Public[str]
    runs: Public[int]
    events: Public[int]
    fits: Public[bool]
    misfit: Secret[str] = ""

    @property
    def summary(self) -> str:
        """Which runs were replayed, and the result."""
        one = self.runs == 1
        which = f"{self.runs} run{'s' * (not one)} of version {self.version}, {self.events} events"
        result = f"fit{'s' * one}" if self.fits else f"do{'es' * one} not fit"
        return ": ".join(filter(None, (f"{which}, such as {self.example}", result, self.misfit)))

    @property
    def line(self) -> str:
        """The line in `DefinitionView.check`."""
        return f"{self.kind}: {self.summary}"

    def stored(self) -> str:
        """Return the line that the cluster stores: a JSON array of the fields."""
        return json.dumps(astuple(self), ensure_ascii=False, separators=(",", ":"))


def checks_of(stored: str) -> list[CheckView]:
    """Return the results in a stored check; none for free text, which releases up to 0.3 store."""
    found = []
    for line in stored.split("\n"):
        with suppress(ValueError, RecursionError):  # The last line may be cut off.
            match json.loads(line):
                case [str(), int(), str(), int(), int(), bool(), str()] as values:
                    found.append(CheckView(*values))
                case _:
                    pass
    return found


@dataclass(frozen=True, slots=True)
class DefinitionView:
    """One deployed version. ``new`` says whether this call added it.

    New runs take the newest version whose ``state`` is ``active``, or ``percent`` of them do. One that is
    ``retiring`` takes none, and its runs continue. ``by`` said so ``at`` (milliseconds since 1970, 0 if that
    is not known), with a ``note``. ``check`` is what came of replaying runs on it before it was deployed,
    as text; ``replays`` has the same as fields, unless a release up to 0.3 stored it.

    ``share`` is the percentage of the new runs that it gets, given the other versions. A `.rwf` version with
    a share lists the versions of other workflows that it ``calls``. ``max_failed`` and ``min_runs`` are its
    failure limit, and ``rollback`` says why the cluster retired it.
    """

    name: Public[str]
    version: Public[int]
    kind: Public[str]
    meaning_hash: Public[str]
    new: Public[bool] = False
    state: Public[str] = "active"
    percent: Public[int] = 100
    at: Public[int] = 0
    by: Public[str] = ""
    note: Public[str] = ""
    check: Secret[str] = ""
    replays: Public[list[CheckView]] = field(default_factory=list)
    share: Public[int] = 0
    calls: Public[list[str]] = field(default_factory=list)
    max_failed: Public[float | None] = None
    min_runs: Public[int] = 0
    rollback: Public[str] = ""


@dataclass(frozen=True, slots=True)
class NodeView:
    """One node of the cluster, seen from the responding node.

    ``groups`` are those that have it as a member or are meant to; ``leaving``: it is on its way out;
    ``in_memory``: it has no data folder; ``stopped``: it was stopped, less than a minute ago.
    ``release`` is the one that it runs, or ran when it was last heard; empty if that is not known.
    ``wrong_clock_ms`` is how far its clock is ahead of the median of all, if so far that the node leads
    nothing; else 0. ``disk_free`` and ``disk_size`` are bytes, 0 if it has no disk or has not reported yet. Its
    certificate, and that of its authority, end at ``certificate_until`` and ``authority_until``
    (milliseconds since 1970, 0 for none). ``gaps`` says which Python workflows its application lacks, and which
    function differs, where it has other code than was deployed.
    """

    id: Public[int]
    name: Public[str]
    address: Public[str]
    http: Public[str]
    alive: Public[bool]
    this: Public[bool]
    role: Public[str]
    groups: Public[list[int]]
    owned_runs: Public[int] = 0
    clock_offset_ms: Public[int] = 0
    leaving: Public[bool] = False
    zone: Public[str] = ""
    release: Public[str] = ""
    wrong_clock_ms: Public[int] = 0
    disk_free: Public[int] = 0
    disk_size: Public[int] = 0
    certificate_until: Public[int] = 0
    authority_until: Public[int] = 0
    in_memory: Public[bool] = False
    stopped: Public[bool] = False
    gaps: Public[list[str]] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class GroupView:
    """One Raft group, seen from the responding node (``member`` False: as a non-member).

    ``meant`` are the nodes that are to be its voters; while they differ from ``members``, it changes.
    ``difference`` says which members have another state than the others; empty if none is known.
    On a non-member, what only members know is 0 if none responds. ``behind`` is how many committed entries
    each of the members and then of the learners lacks, as the leader knows it; empty if it does not respond.
    ``undeclared_queues`` are its queues in which work waits because they have no limits yet.
    """

    id: Public[int]
    members: Public[list[int]]
    learners: Public[list[int]]
    leader: Public[int]
    term: Public[int]
    commit: Public[int]
    applied: Public[int]
    member: Public[bool]
    live_runs: Public[int] = 0
    meant: Public[list[int]] = field(default_factory=list)
    parked_runs: Public[int] = 0
    difference: Public[str] = ""
    behind: Public[list[int]] = field(default_factory=list)
    undeclared_queues: Public[list[str]] = field(default_factory=list)


Severity: TypeAlias = Literal["error", "warning", "note"]
"""``error``: something does not work now. ``warning``: something will not, if nothing is done."""


@dataclass(frozen=True, slots=True)
class WarningView:
    """Something about the cluster that a person should know.

    ``code`` never changes; ``text`` says what it is and what follows from it, ``hint`` what to do. ``node`` or
    ``group`` is what it is about, if that is one. The text of a warning about a ``run`` can quote that run,
    so it is replaced for a caller without the scope ``values``.
    """

    code: Public[str]
    severity: Public[Severity]
    text: Public[str]
    hint: Public[str] = ""
    node: Public[int | None] = None
    group: Public[int | None] = None
    run: Public[str] = ""


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The cluster as one node sees it.

    ``waiting`` says what this node waits for before it can serve requests; empty if it can. ``plan``
    says which replica moves next between nodes, and why. ``warnings`` start with the worst. ``format`` is what
    nodes write now (`raftoral.formats`); ``upgrade`` says what is left to do to get to a newer one, if some node
    reads one. ``replicas`` is how many voters each execution group is to have. ``survives`` is how many more
    nodes may fail now, whichever they are, without stopping a group: -1 if one has no majority, None from a node
    of an earlier release.
    """

    cluster: Public[str]
    node: Public[int]
    name: Public[str]
    data: Public[str]
    groups: Public[list[GroupView]]
    nodes: Public[list[NodeView]]
    definitions: Public[int]
    warnings: Public[list[WarningView]] = field(default_factory=list)
    waiting: Public[str] = ""
    plan: Public[str] = ""
    format: Public[int] = 1
    upgrade: Public[str] = ""
    replicas: Public[int] = 3
    survives: Public[int | None] = None


@dataclass(frozen=True, slots=True)
class TokenView:
    """A token without its secret. ``state`` is valid, expired or revoked; times are milliseconds since 1970."""

    id: Public[str]
    name: Public[str]
    scopes: Public[list[str]]
    created_at: Public[int]
    expires_at: Public[int]
    state: Public[str]


@dataclass(frozen=True, slots=True)
class CountView:
    """A number of runs, and what they have in common; what they were not counted by is empty."""

    runs: Public[int]
    status: Public[str] = ""
    workflow: Public[str] = ""
    step: Public[str] = ""
    version: Public[int] = 0
    line: Public[int] = 0


@dataclass(frozen=True, slots=True)
class CauseView:
    """So many ``runs`` need a person for one cause, the first of them ``since`` then (milliseconds since 1970).

    ``kind`` is failed, parked, failing (a step is at its fifth attempt or later), waits (for a signal) or paused.
    ``where`` is a filter that finds them, with all other paused or parked runs of their version. ``message`` and
    ``due`` are those of the first of the ``examples``.
    """

    kind: Public[str]
    workflow: Public[str]
    version: Public[int]
    step: Public[str]
    error: Public[str]
    runs: Public[int]
    examples: Public[list[str]]
    since: Public[int]
    where: Public[str]
    message: Secret[str] = ""
    due: Public[int] = 0


@dataclass(frozen=True, slots=True)
class AttentionView:
    """What needs a person, the most urgent first: up to 100 causes, and whether there are ``more``.

    The runs of ``silent`` nodes that wait or keep failing are missing, until they have another owner.
    ``rollbacks`` are versions that the cluster rolled back, until they are retired, activated or superseded.
    """

    causes: Public[list[CauseView]]
    more: Public[bool] = False
    silent: Public[list[int]] = field(default_factory=list)
    rollbacks: Public[list[DefinitionView]] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class WorkflowView:
    """A deployed version for people and forms.

    ``source`` starts at ``first_line`` of ``file``. ``schemas`` has the JSON schemas of input, result, signals and
    updates, and their components. ``picture`` is SVG without styles, and empty if the workflow cannot be drawn.
    """

    name: Public[str]
    version: Public[int]
    kind: Public[str]
    source: Public[str]
    file: Public[str]
    first_line: Public[int]
    raises: Public[list[str]]
    schemas: Public[dict[str, Any]]
    picture: Public[str]


@dataclass(frozen=True, slots=True)
class BranchView:
    """The position of the workflow or one of its branches: a ``place`` (``line:column``), and the step that it ``asks`` for.

    ``values`` are its variables as strings; those of a branch only if the workflow itself has other ones.
    """

    name: Public[str]
    place: Public[str]
    asks: Public[str]
    values: Secret[dict[str, str]]
    changed: Secret[list[str]]


@dataclass(frozen=True, slots=True)
class StopView:
    """A run after ``position`` events; the last of them came ``at`` that time.

    ``mark`` is ``retry`` or ``failed`` if it was a failure. ``steps`` has for each place how often its step was done, how
    often it failed, and how many attempts were repeated.
    """

    position: Public[int]
    at: Public[int]
    title: Public[str]
    detail: Secret[str]
    mark: Public[str]
    branches: Public[list[BranchView]]
    steps: Public[dict[str, list[int]]]


@dataclass(frozen=True, slots=True)
class LaneView:
    """All events of one step or checkpoint, from position ``first`` to ``last``.

    ``columns`` has a letter for each event of the run, or for each of 200 parts of a longer one: ``.`` none, ``b`` begun,
    ``o`` done, ``r`` to be repeated, ``x`` failed. ``labels`` are the first values of a checkpoint, by position.
    """

    name: Public[str]
    kind: Public[str]
    place: Public[str]
    first: Public[int]
    last: Public[int]
    columns: Public[str]
    summary: Public[str]
    labels: Secret[dict[str, str]]


@dataclass(frozen=True, slots=True)
class ReplayView:
    """Some ``stops`` of a run that has so many ``events``, and what is true of all of them.

    ``reached`` says after how many events the code first came to each place; with ``!`` after it, raised an error there.
    ``failures`` are the first positions that have a mark. ``problem`` says why places and values are missing, if they are;
    ``fault`` is its kind: encrypted, no_code, raised or diverged.
    """

    run: Public[str]
    generation: Public[int]
    events: Public[int]
    workflow: Public[WorkflowView]
    stops: Public[list[StopView]]
    lanes: Public[list[LaneView]]
    reached: Public[dict[str, int]]
    failures: Public[list[int]]
    problem: Secret[str] = ""
    fault: Public[str] = ""
