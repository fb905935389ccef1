"""The operations on workflow definitions and their versions.

Each class declares one API call, and its docstring is the call's description in OpenAPI. A *meaning hash* identifies
the code of a version. A version's *share* is the percentage of new runs that it receives.

A class states its route, the token permission (``scope``) that it needs, and its arguments as fields. A token may be
limited to one workflow, and ``target`` is the field that names it. A `Kind` has the functions that validate an
argument, write it into a request and read it back. ``response_of`` converts a result for the response, and a client
reverses that with ``result_of``.
"""

from base64 import b64decode, b64encode
from collections.abc import Sequence
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated, Any

from raftoral.errors import CorruptionError, DefinitionRefused
from raftoral.interface.call_views import CallerView, CallWarningView
from raftoral.interface.canary_views import ComparisonView
from raftoral.interface.operations import arguments, responses
from raftoral.interface.operations.arguments import (
    Author,
    Cursor,
    Kind,
    Name,
    Version,
    Wire,
    list_of,
)
from raftoral.interface.operations.base import Operation, Perform
from raftoral.interface.views import DefinitionView, HistoryBatch, WorkflowView
from raftoral.interface.worker_views import WorkerCheckView

if TYPE_CHECKING:
    from raftoral.registry import definition as stored


def _definition_class() -> "type[stored.Definition]":
    from raftoral.registry.definition import Definition  # Lazy import: the CLI rarely needs it.

    return Definition


def _to_base64(definition: "stored.Definition") -> str:
    return b64encode(definition.encode()).decode()


def _from_base64(value: object) -> "stored.Definition":
    try:
        return _definition_class().decode(b64decode(arguments.text(value), validate=True))
    except ValueError, CorruptionError:
        raise ValueError("must be a stored definition in base64") from None


def _from_hex(value: object) -> bytes:
    try:
        return bytes.fromhex(arguments.text(value))
    except ValueError:
        raise ValueError("must be written as hexadecimal digits") from None


def _parse_version(value: str) -> int | None:
    return None if value == "newest" else int(arguments.NUMBER.check(arguments.digits(value)))


def _check_failure_limit(value: object) -> float:
    is_number = isinstance(value, int | float | Decimal) and not isinstance(value, bool)
    try:
        # Anything that is no number becomes -1, which fails the test of the range below.
        number = float(str(value)) if is_number or isinstance(value, str) else -1.0
    except ValueError:
        number = -1.0
    if not 0 <= number <= 99.99 or round(number, 2) != number:
        raise arguments.expected("a percentage below 100, with at most two decimal places", value)
    return number


# A `Kind` takes, in this order: the check of a Python value, its JSON type, its writer, and its reader.
_DEFINITION = Kind(
    lambda value: arguments.instance_of(_definition_class(), "a Definition")(value),
    str,
    _to_base64,
    _from_base64,
)
_BYTES = arguments.instance_of(bytes | bytearray, "bytes")
Signature = Annotated[bytes, Kind(lambda value: bytes(_BYTES(value)), str, bytes.hex, _from_hex)]
VersionOrNewest = Annotated[
    int | None,
    Kind(arguments.NUMBER.check, str, lambda n: "newest" if n is None else n, _parse_version),
]
Percent = Annotated[int, arguments.whole(0, 100)]
MaxFailed = Annotated[float | None, Kind(_check_failure_limit, float)]
MinRuns = Annotated[int | None, arguments.whole(1)]
Strings = Annotated[Sequence[str], list_of(arguments.TEXT)]


# The base of the calls that deploy. The audit log appends their `subject` to the path.
class _Deployment(Operation[list[DefinitionView]]):
    def subject(self, response: responses.Definitions) -> str:
        return ", ".join(f"{each.name}@{each.version}" for each in response.definitions)


class Deploy(
    _Deployment,
    route="POST /v1/definitions",
    scope="operate",
    response=responses.Definitions,
    target="what",
):
    """Deploy every workflow in a `.rwf` source. Error messages show `path` as its file name.

    With `percent`, new versions receive only that share of new runs. The cluster rolls a version back if
    significantly more than `max_failed` percent of its runs fail, are held or park, unless the older version fails as
    often. That needs `min_runs` runs (default: 20), including live ones.
    """

    # The text of the source. `Wire` gives the field's name in a request.
    what: Annotated[str, Wire("source")]
    path: str = "<text>"
    percent: Percent = 100
    max_failed: MaxFailed = None
    min_runs: MinRuns = None

    # The workflows' names are inside the source, so `find_targets` must compile it.
    def targets(self) -> list[str]:
        return []

    async def find_targets(self, perform: Perform) -> list[str]:
        import asyncio  # Lazy imports: clients do not need them.

        from raftoral.lang.compile import compile_source
        from raftoral.lang.render import render_all
        from raftoral.lang.source import Source

        source = Source(self.path, self.what)
        compiled = await asyncio.to_thread(compile_source, source)
        if compiled.has_errors:
            raise DefinitionRefused(render_all(compiled.diagnostics, source))
        return [each.name for each in compiled.units]


class Amend(
    _Deployment,
    route="POST /v1/definitions/amend",
    scope="operate",
    response=responses.Definitions,
    target="definition",
):
    """Replace the code of a deployed version. Check the new code against the histories of its runs first.

    `definition` is in base64, and `instead_of` is the meaning hash of the code to replace. `signature`
    (hexadecimal) is required if the nodes have a `deploy_key`.
    """

    definition: Annotated[Any, _DEFINITION]
    instead_of: str
    signature: Signature = b""


class DeployAll(
    _Deployment,
    route="POST /v1/definitions/all",
    scope="operate",
    response=responses.Definitions,
    target="definitions",
):
    """Deploy several workflows (in base64) atomically.

    `checked_against` is empty, or holds for each workflow the meaning hash of the version that new runs used when
    it was checked. `by`, `note` and each workflow's entry in `checks` are stored. `signature` (hexadecimal) is
    required if the nodes have a `deploy_key`. `percent`, `max_failed` and `min_runs` work as when deploying a
    single source.
    """

    definitions: Annotated[Any, list_of(_DEFINITION)]
    checked_against: Strings = []
    by: Author = ""
    note: str = ""
    signature: Signature = b""
    checks: Strings = []
    percent: Percent = 100
    max_failed: MaxFailed = None
    min_runs: MinRuns = None


class Missing(
    Operation[list[dict[int, str]]],
    route="POST /v1/definitions/missing",
    scope="operate",
    response=responses.Missing,
    target="definitions",
):
    """Check on every node whether it could run the given workflows (in base64), before deploying them."""

    definitions: Annotated[Any, list_of(_DEFINITION)]

    # The keys are node ids, and the keys of a JSON object must be strings.
    def response_of(self, result: list[dict[int, str]]) -> responses.Missing:
        return responses.Missing(
            [{str(n): reason for n, reason in each.items()} for each in result]
        )

    def result_of(self, response: responses.Missing) -> list[dict[int, str]]:
        return [{int(n): reason for n, reason in each.items()} for each in response.missing]


class CheckWorkers(
    Operation[list[WorkerCheckView]],
    route="POST /v1/workers/check",
    scope="operate",
    response=responses.WorkerChecks,
    target="definitions",
):
    """Compare the given workflows (in base64) with the functions of the workers, before deploying them."""

    definitions: Annotated[Any, list_of(_DEFINITION)]


class CheckCalls(
    Operation[list[CallWarningView]],
    route="POST /v1/calls/check",
    scope="read",
    response=responses.CallWarnings,
    target="definitions",
):
    """Compare the given workflows (in base64) with those that they call and that call them, before deploying them."""

    definitions: Annotated[Any, list_of(_DEFINITION)]


class Callers(
    Operation[list[CallerView]], route="GET /v1/callers", scope="read", response=responses.Callers
):
    """List the `.rwf` versions that may still start children, with their live runs."""


class Definitions(
    Operation[list[DefinitionView]],
    route="GET /v1/definitions",
    scope="read",
    response=responses.Definitions,
):
    """List the deployed versions."""


class Definition(
    Operation["stored.Definition"],
    route="GET /v1/definitions/{name}/{version}",
    scope="read",
    response=responses.StoredDefinition,
    target="name",
):
    """Show a version with its source. `newest` selects the version that new runs use."""

    name: Name
    version: VersionOrNewest = None

    def response_of(self, result: "stored.Definition") -> responses.StoredDefinition:
        return responses.StoredDefinition(
            result.name, result.version, result.kind, result.source, _to_base64(result)
        )

    def result_of(self, response: responses.StoredDefinition) -> "stored.Definition":
        return _definition_class().decode(b64decode(response.definition))


class Describe(
    Operation[WorkflowView],
    route="GET /v1/definitions/{name}/{version}/description",
    scope="read",
    target="name",
):
    """Describe a version: its source, errors, JSON schemas and diagram."""

    name: Name
    version: VersionOrNewest = None
    exact = False  # Clients request the response as JSON, not as packed values.
    slow = True  # A helper process draws the diagram, which may take a minute.


class SetVersion(
    Operation[None],
    route="POST /v1/definitions/{name}/{version}",
    scope="operate",
    body="VersionRequest",
    target="name",
):
    """Make a version `active`, `retiring` or `removed`. An active version receives `percent` of new runs.

    `max_failed` and `min_runs` are its failure limit, as in a deploy.
    """

    name: Name
    version: Version
    state: Annotated[str, arguments.one_of("active", "retiring", "removed")]
    percent: int = 100
    by: Author = ""
    note: str = ""
    max_failed: MaxFailed = None
    min_runs: MinRuns = None


class CompareVersions(
    Operation[ComparisonView],
    route="GET /v1/definitions/{name}/{version}/comparison",
    scope="read",
    target="name",
):
    """Compare a version with the previous one, over the runs started since its share was set.

    `newest` selects the newest version that is active or was rolled back. `max_failed` and `min_runs` override
    its failure limit.
    """

    name: Name
    version: VersionOrNewest = None
    max_failed: MaxFailed = None
    min_runs: MinRuns = None


class LiveHistories(
    Operation[HistoryBatch],
    route="GET /v1/live-histories/{name}",
    scope="read values",
    response=responses.LiveHistories,
    target="name",
):
    """Return a batch of a workflow's live runs, for `raftoral replay-check` and `raftoral deploy`.

    Pass each response's `after` until it is empty. Encrypted runs stay encrypted unless `decrypt` is set.
    """

    name: Name
    after: Cursor = ""
    decrypt: bool = False
    # Clients request the response as JSON, not as packed values.
    exact = False

    def response_of(self, result: HistoryBatch) -> responses.LiveHistories:
        return responses.LiveHistories(b64encode(result.data).decode(), result.after)

    def result_of(self, response: responses.LiveHistories) -> HistoryBatch:
        return HistoryBatch(b64decode(response.data), response.after)
