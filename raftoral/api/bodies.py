"""The JSON bodies of the HTTP API: requests, and answers that are not in `runtime.views`."""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Annotated, Any, TypeVar, cast

from raftoral.api.guard import BODY_BYTES_MAX, too_large
from raftoral.codec import MEDIA_TYPE, unpack_message
from raftoral.convert import from_json, from_plain
from raftoral.errors import CorruptionError, InvalidInput, LimitExceeded

# The views are named by the schemas, so they are needed at run time.
from raftoral.runtime.marks import Public, PublicKeys, Secret
from raftoral.runtime.views import (  # noqa: TC001
    CountView,
    DefinitionView,
    NodeView,
    QueueView,
    RunView,
    ScheduleView,
)

if TYPE_CHECKING:
    from starlette.requests import Request

    from raftoral.values import Value

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class DeployRequest:
    """A `.rwf` text to deploy; error messages show ``path`` as the name of its file."""

    source: str
    path: str = "<text>"


@dataclass(frozen=True, slots=True)
class AmendRequest:
    """The new code of a version (base64), and the meaning hash of the code that it replaces.

    ``signature`` (hexadecimal) is needed where nodes have a ``deploy_key``.
    """

    definition: str
    instead_of: str
    signature: str = ""


@dataclass(frozen=True, slots=True)
class DeployAllRequest:
    """Definitions (base64) to deploy, all or none.

    ``checked_against`` is empty, or has for each the meaning hash of the version that new runs took when it
    was checked. ``by``, ``note`` and what the ``checks`` found for each are kept. ``signature`` (hexadecimal) is needed where nodes have a
    ``deploy_key``.
    """

    definitions: list[str]
    checked_against: list[str] = field(default_factory=list)
    by: str = ""
    note: str = ""
    signature: str = ""
    checks: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class MissingRequest:
    """Definitions (base64) that nodes are to run."""

    definitions: list[str]


@dataclass(frozen=True, slots=True)
class Missing:
    """For each definition and node, why the node could not run it; an empty text if it could."""

    missing: Public[list[dict[str, str]]]


@dataclass(frozen=True, slots=True)
class MigrateRequest:
    """The version that a run goes on with.

    ``other_undo`` accepts that completed steps would be undone in another way.
    """

    version: int
    other_undo: bool = False


@dataclass(frozen=True, slots=True)
class VersionRequest:
    """The new state of a version: active, retiring or removed. ``percent`` of the new runs take it."""

    state: str
    percent: int = 100
    by: str = ""
    note: str = ""


@dataclass(frozen=True, slots=True)
class StoredDefinition:
    """A deployed version: its source, and all that is stored of it (base64)."""

    name: Public[str]
    version: Public[int]
    kind: Public[str]
    source: Public[str]
    definition: Public[str]


@dataclass(frozen=True, slots=True)
class StartRequest:
    """The workflow to start, and its input: an object of its parameters, or a list in their order.

    With ``wait_ms`` the answer comes when the run has ended, or after that time. ``policy`` says
    what happens if a run with this ``id`` exists: ``join``, ``reject`` or ``retry_failed``. You can
    safely send a start again with the same ``request``: it starts one run. In a ``queue`` the run waits
    until it is its turn; ``key`` is what the queue counts by, ``priority`` from 1, which goes first, to 9.
    """

    name: str
    input: Any = field(default_factory=dict)
    id: str | None = None
    version: int | None = None
    policy: str = "join"
    request: str | None = None
    wait_ms: int = 0
    queue: str | None = None
    key: str = ""
    priority: int = 5


@dataclass(frozen=True, slots=True)
class ForkRequest:
    """How many events the new run copies, its id (optional), and its version if it differs."""

    position: int
    id: str | None = None
    version: int | None = None


@dataclass(frozen=True, slots=True)
class RetryRequest:
    """The generation that failed. Sending the same request again changes nothing.

    With ``new_keys`` every step that is attempted again gets a new idempotency key.
    """

    generation: int | None = None
    new_keys: bool = False
    by: str = ""


@dataclass(frozen=True, slots=True)
class SkipRequest:
    """The path of a compensation, for example ``undo/payment``, and why it is not to be tried any more.

    The same ``request`` is one change, so repeating is safe.
    """

    step: str
    reason: str = ""
    request: str | None = None
    by: str = ""


@dataclass(frozen=True, slots=True)
class ReasonRequest:
    """The reason for a change; it is recorded.

    You can safely send the change again with the same ``request``: it takes effect once.
    """

    reason: str = ""
    request: str | None = None
    by: str = ""


@dataclass(frozen=True, slots=True)
class ResumeRequest:
    """You can safely send this again with the same ``request``: it takes effect once."""

    request: str | None = None
    by: str = ""


@dataclass(frozen=True, slots=True)
class UpdateRequest:
    """The value that the update sends to the run.

    You can safely send it again with the same ``id``: the run handles it once. The HTTP answer
    waits for the run's answer for at most ``wait_ms``.
    """

    payload: Any = None
    id: str | None = None
    wait_ms: int = 25_000
    by: str = ""


@dataclass(frozen=True, slots=True)
class CompleteRequest:
    """The token of a callback, and the result of its step."""

    token: str
    value: Any = None


@dataclass(frozen=True, slots=True)
class FailRequest:
    """The token of a callback, and the error of its step."""

    token: str
    name: str
    message: str = ""
    details: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class HeartbeatRequest:
    """The token of a callback whose work goes on. It is in the body because paths are logged."""

    token: str


@dataclass(frozen=True, slots=True)
class PutScheduleRequest:
    """The workflow that a schedule starts, and when. Times and durations are texts.

    See `raftoral.Node.put_schedule`. ``catch_up`` is ``7d`` by default. Without a ``version`` each
    run uses the newest one.
    """

    name: str
    when: str
    input: Any = field(default_factory=dict)
    version: int | None = None
    zone: str = "UTC"
    overlap: str = "skip"
    start: str | None = None
    end: str | None = None
    catch_up: str | None = None


@dataclass(frozen=True, slots=True)
class PutQueueRequest:
    """The limits of a queue; null means that there is none. ``per`` is the time of the rate, such as ``1m``.

    You can safely send them again with the same ``request``: they are set once.
    """

    concurrency: int | None = None
    rate: int | None = None
    per: str = "1s"
    per_key: int | None = None
    request: str | None = None


@dataclass(frozen=True, slots=True)
class Queues:
    """The queues of the cluster, by name."""

    queues: Public[list[QueueView]]


@dataclass(frozen=True, slots=True)
class TriggerRequest:
    """The time in the id of the new run; the same time starts one run only."""

    at: str | None = None


@dataclass(frozen=True, slots=True)
class BackfillRequest:
    """The first and the last time for which runs are started, both included."""

    start: str
    end: str


@dataclass(frozen=True, slots=True)
class SignalRequest:
    """The value of a signal. You can safely send it again with the same ``id``."""

    payload: Any = None
    id: str | None = None
    by: str = ""


@dataclass(frozen=True, slots=True)
class EmptyRequest:
    """An empty object."""


@dataclass(frozen=True, slots=True)
class Definitions:
    """Deployed versions."""

    definitions: Public[list[DefinitionView]]


@dataclass(frozen=True, slots=True)
class Counts:
    """Numbers of runs, the largest first."""

    counts: Public[list[CountView]]


@dataclass(frozen=True, slots=True)
class Runs:
    """Runs, newest first. Send ``after`` to get the next page; null means that this is the last."""

    runs: Public[list[RunView]]
    after: Public[str | None] = None


@dataclass(frozen=True, slots=True)
class Schedules:
    """All schedules, by id."""

    schedules: Public[list[ScheduleView]]


@dataclass(frozen=True, slots=True)
class StartedRuns:
    """The ids of the runs that were started, or existed already."""

    runs: Public[list[str]]


@dataclass(frozen=True, slots=True)
class RetryResult:
    """The new generation of the run; it is running now."""

    generation: Public[int]


@dataclass(frozen=True, slots=True)
class UpdateResult:
    """The run's answer to an update. If it has not ``answered`` yet, send the same id again."""

    answered: Public[bool]
    value: Secret[Any] = None


@dataclass(frozen=True, slots=True)
class Nodes:
    """The nodes of the cluster."""

    nodes: Public[list[NodeView]]


@dataclass(frozen=True, slots=True)
class Accepted:
    """All is well: the cluster has stored the request, or the process runs."""

    ok: Public[bool] = True


@dataclass(frozen=True, slots=True)
class Health:
    """Whether this node can serve requests; ``reason`` says what it waits for, if it cannot.

    ``node`` is 0 while the node has no number yet.
    """

    ok: Public[bool]
    node: Public[int]
    reason: Public[str] = ""


@dataclass(frozen=True, slots=True)
class HistoryEvent:
    """One event of a history: its kind and fields, a line of text, and its stored bytes (base64).

    ``at`` is when it was recorded, in milliseconds since 1970.
    """

    position: Public[int]
    at: Public[int]
    kind: Public[str]
    fields: Annotated[dict[str, Any], PublicKeys("path", "ok", "status")]
    text: Secret[str]
    bytes: Secret[str]


@dataclass(frozen=True, slots=True)
class StreamedEvent(HistoryEvent):
    """One event of a stream, with the generation of the run that it belongs to."""

    generation: Public[int]


@dataclass(frozen=True, slots=True)
class QueryResult:
    """The result of a query."""

    value: Secret[Any]


@dataclass(frozen=True, slots=True)
class History:
    """The events of a run, and the workflow version that it uses (``ir`` is in base64).

    ``sha256`` is the digest of the stored bytes of all events, in their order.
    """

    run_id: Public[str]
    name: Public[str]
    version: Public[int]
    meaning_hash: Public[str]
    node: Public[int]
    sha256: Secret[str]
    kind: Public[str]
    source: Public[str]
    ir: Public[str]
    events: Public[list[HistoryEvent]]
    stored: Secret[list[str]] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class ErrorDetails:
    """An error: a code that never changes, and a message that says what to do.

    An error of a workflow's own has a ``name``, and may have ``details``, the number of ``attempts`` and ``where`` it
    was raised. ``quoted`` is the part of the message that comes from a run, ``explanation`` the rest.
    """

    code: Public[str]
    message: Secret[str]
    details: Secret[dict[str, Any]] = field(default_factory=dict)
    name: Public[str] = ""
    explanation: Public[str] = ""
    quoted: Secret[str] = ""
    attempts: Public[int] = 0
    where: Secret[str] = ""


@dataclass(frozen=True, slots=True)
class ErrorResponse:
    """The body of every answer that reports an error."""

    error: Public[ErrorDetails]


def is_exact(request: Request, header: str) -> bool:
    """Return whether a header says that values are bytes of `raftoral.codec`, as clients of ours send them."""
    return request.headers.get(header) == MEDIA_TYPE


def _exact(data: bytes) -> Value:
    try:
        return unpack_message(data)
    except CorruptionError as error:
        raise InvalidInput(str(error)) from None


async def receive(request: Request) -> bytes:
    """Return the bytes of the body, and keep them for the next call; `LimitExceeded` above 1 MiB."""
    if "raftoral.body" not in request.scope:
        chunks = bytearray()
        async for chunk in request.stream():
            chunks += chunk
            if len(chunks) > BODY_BYTES_MAX:
                raise LimitExceeded(too_large())
        request.scope["raftoral.body"] = bytes(chunks)
    return cast("bytes", request.scope["raftoral.body"])


async def read_body(request: Request, kind: type[T]) -> T:
    """Return the request's body, JSON or bytes of `raftoral.codec`, as ``kind``.

    Raises `LimitExceeded` above 1 MiB before anything is parsed, and `InvalidInput` for what is no
    JSON object, lacks a field, or has one that ``kind`` does not know.
    """
    data = await receive(request)
    body = _exact(data) if is_exact(request, "content-type") else from_json(data)
    if not isinstance(body, dict):
        raise InvalidInput("the body must be a JSON object")
    known = {f.name for f in fields(cast("Any", kind))}
    if unknown := sorted(body.keys() - known):
        raise InvalidInput(
            f"unknown field {unknown[0]!r:.60}; the known ones are: {', '.join(sorted(known)) or 'none'}"
        )
    return cast("T", from_plain(body, kind))
