"""The JSON objects of responses that are no views: most wrap a result in their first field."""

from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Annotated, Any, TypeVar, dataclass_transform

from raftoral.runtime.marks import Public, PublicKeys, Secret
from raftoral.runtime.views import (
    CountView,
    DefinitionView,
    NodeView,
    QueueView,
    RunView,
    ScheduleView,
    TokenView,
)

K = TypeVar("K")


@dataclass_transform(field_specifiers=(field,))
def _response(kind: type[K]) -> type[K]:
    """Make a dataclass that inherits `__eq__` and `__repr__`: every command would compile them otherwise."""
    return dataclass(eq=False, repr=False)(kind)


@_response
class Missing(SimpleNamespace):
    """For each definition and node, why the node could not run it; an empty text if it could."""

    missing: Public[list[dict[str, str]]]


@_response
class StoredDefinition(SimpleNamespace):
    """A deployed version: its source, and all that is stored of it (base64)."""

    name: Public[str]
    version: Public[int]
    kind: Public[str]
    source: Public[str]
    definition: Public[str]


@_response
class Queues(SimpleNamespace):
    """The queues of the cluster, by name."""

    queues: Public[list[QueueView]]


@_response
class Definitions(SimpleNamespace):
    """Deployed versions."""

    definitions: Public[list[DefinitionView]]


@_response
class Counts(SimpleNamespace):
    """Numbers of runs, the largest first."""

    counts: Public[list[CountView]]


@_response
class Runs(SimpleNamespace):
    """Runs, newest first. Send ``after`` to get the next page; null means that this is the last."""

    runs: Public[list[RunView]]
    after: Public[str | None] = None


@_response
class Schedules(SimpleNamespace):
    """All schedules, by id."""

    schedules: Public[list[ScheduleView]]


@_response
class StartedRuns(SimpleNamespace):
    """The ids of the runs that were started, or existed already."""

    runs: Public[list[str]]


@_response
class RetryResult(SimpleNamespace):
    """The new generation of the run; it is running now."""

    generation: Public[int]


@_response
class UpdateResult(SimpleNamespace):
    """The run's answer to an update. If it has not ``answered`` yet, send the same id again."""

    answered: Public[bool]
    value: Secret[Any] = None


@_response
class Nodes(SimpleNamespace):
    """The nodes of the cluster."""

    nodes: Public[list[NodeView]]


@_response
class Accepted(SimpleNamespace):
    """All is well: the cluster has stored the request, or the process runs."""

    ok: Public[bool] = True


@_response
class Health(SimpleNamespace):
    """Whether this node can serve requests; ``reason`` says what it waits for, if it cannot.

    ``node`` is 0 while the node has no number yet.
    """

    ok: Public[bool]
    node: Public[int]
    reason: Public[str] = ""


@_response
class HistoryEvent(SimpleNamespace):
    """One event of a history: its kind and fields, a line of text, and its stored bytes (base64).

    ``at`` is when it was recorded, in milliseconds since 1970.
    """

    position: Public[int]
    at: Public[int]
    kind: Public[str]
    fields: Annotated[dict[str, Any], PublicKeys("path", "ok", "status")]
    text: Secret[str]
    bytes: Secret[str]


@_response
class StreamedEvent(HistoryEvent):
    """One event of a stream, with the generation of the run that it belongs to."""

    generation: Public[int]


@_response
class QueryResult(SimpleNamespace):
    """The result of a query."""

    value: Secret[Any]


@_response
class History(SimpleNamespace):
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


@_response
class ErrorDetails(SimpleNamespace):
    """An error: a code that never changes, and a message that says what to do.

    An error of a workflow's own has a ``name``, and may have ``details``, the number of ``attempts``, ``where`` it
    was raised and its ``traceback``. ``quoted`` is the part of the message that comes from a run, ``explanation`` the rest.
    """

    code: Public[str]
    message: Secret[str]
    details: Secret[dict[str, Any]] = field(default_factory=dict)
    name: Public[str] = ""
    explanation: Public[str] = ""
    quoted: Secret[str] = ""
    attempts: Public[int] = 0
    where: Secret[str] = ""
    traceback: Secret[str] = ""


@_response
class ErrorResponse(SimpleNamespace):
    """The body of every answer that reports an error."""

    error: Public[ErrorDetails]


@_response
class Tokens(SimpleNamespace):
    """All tokens, the oldest first."""

    tokens: Public[list[TokenView]]


@_response
class Revoked(SimpleNamespace):
    """The nodes that have not confirmed it yet."""

    unconfirmed: Public[list[int]]
