"""The operations on the cluster: its nodes, queues, upgrades, backups, tokens and certificates.

Each class declares one API call: its route, the token permission (``scope``) that it needs, and its arguments as
fields. Its docstring is the call's description in OpenAPI.
"""

import re
from collections.abc import Iterable
from datetime import timedelta
from typing import Annotated, Any, get_args

from raftoral.interface.operations import arguments, responses
from raftoral.interface.operations.arguments import Duration, Kind, Name, NewId, RequestId, RunId
from raftoral.interface.operations.base import Operation, Put, Request, Stream
from raftoral.interface.operations.grants import checked_grants
from raftoral.interface.views import (
    AdvanceView,
    ClockView,
    ClusterView,
    NodeView,
    QueueView,
    TokenView,
)
from raftoral.security.tokens import SCOPES, digest_of

# The `Kind` in the annotation `Duration`: its functions validate and convert an argument.
_DURATION: Kind = get_args(Duration)[1]


def _check_node(value: object) -> str:
    return str(arguments.NUMBER.check(value)) if isinstance(value, int) else arguments.name(value)


def _check_scopes(value: object) -> list[str]:
    many = isinstance(value, Iterable) and not isinstance(value, str)
    check = arguments.list_of(arguments.TEXT).check if many else arguments.text
    return checked_grants(check(value))


def _write_scopes(scopes: list[str]) -> list[str]:
    """Send all scopes as ``all``, which also means those that only the node knows."""
    return ["all"] if scopes == [*SCOPES] else scopes


def _check_replicas(value: object) -> int:
    if (replicas := arguments.NUMBER.check(value)) not in (3, 5):
        raise arguments.expected("3, which survives one failure, or 5, which survives two", value)
    return int(replicas)


def _matching(pattern: str, description: str) -> Kind:
    """Return the type of a string argument that must match ``pattern``. Errors quote ``description``."""

    def check(value: object) -> str:
        string = arguments.text(value)
        if not (re.fullmatch(pattern, string) and string.isprintable()):
            raise ValueError(f"must be {description}")  # Do not quote the value: it may be a token.
        return string

    return Kind(check)


def _check_lifetime(value: object) -> object:
    if not timedelta(0) < (lifetime := _DURATION.check(value)) <= timedelta(days=3_660):
        raise arguments.expected("a duration of up to ten years", value)
    return lifetime


def _token_id(value: object) -> str:
    """Return a token's id, given the id or the token. The token must not be sent, because paths are logged."""
    string = arguments.name(value)
    # Our tokens start with "rft_", and a token's id is the start of its digest.
    return digest_of(string)[:12] if string.startswith("rft_") else string


class Status(Operation[ClusterView], route="GET /v1/status", scope="read"):
    """Show the state of the cluster, as this node sees it."""


class Nodes(
    Operation[list[NodeView]], route="GET /v1/nodes", scope="read", response=responses.Nodes
):
    """List the nodes of the cluster."""


class RemoveNode(Operation[None], route="POST /v1/nodes/{node}/remove", scope="admin"):
    """Permanently remove a node, given by id or name. The list of nodes shows the progress.

    `grace` is how long its running activities have to finish, such as `10m`; one hour by default.
    """

    node: Annotated[int | str, Kind(_check_node)]
    grace: Duration | None = None


class SetReplicas(Operation[None], route="PUT /v1/replicas", scope="admin"):
    """Keep 3 or 5 replicas of each group. The groups change a few at a time; the status shows the progress."""

    replicas: Annotated[int, Kind(_check_replicas, int)]


class GrowGroups(Operation[None], route="PUT /v1/groups", scope="admin"):
    """Add execution groups until there are `count`, and wait until they take new runs. Groups never merge."""

    # Clients wait a minute longer for the response.
    slow = True

    count: Annotated[int, arguments.whole(1, 256)]
    wait: bool = True


class SetTimeBack(
    Operation[int], route="POST /v1/time/back", scope="admin", response=responses.TimeSetBack
):
    """Set the cluster's time back to that of the nodes' clocks, after a wrong clock has put it ahead.

    Timers keep their remaining time, and schedules are computed again. Check the clocks first.
    """


class ShowClock(Operation[ClockView], route="GET /v1/clock", scope="read"):
    """Show the node's time, and how far it was advanced in development."""


class AdvanceClock(Operation[AdvanceView], route="POST /v1/clock/advance", scope="operate"):
    """Advance the clock of a single development node `by` a duration, or `to` the next timer of a run.

    This cannot be undone; `dry_run` only lists what would become due. Requests with the same `request` id take effect
    only once.
    """

    by: Duration | None = None
    to: RunId | None = None
    dry_run: bool = False
    request: RequestId = None

    slow = True


class Queues(
    Operation[list[QueueView]], route="GET /v1/queues", scope="read", response=responses.Queues
):
    """List the queues, sorted by name, with the numbers of running and waiting calls."""


class UndeliveredTasks(
    Operation[int], route="GET /v1/outbox/tasks", scope="read", response=responses.TaskCount
):
    """Count the tasks of Django that are still in the outbox which this node delivers. They have no run yet."""


_LIMITS = ("concurrency", "rate", "per", "per_key", "fair", "rate_per_key")


class PutQueue(Put[None], route="PUT /v1/queues/{queue}", scope="operate", target="queue"):
    """Change the limits of a queue, immediately and on all nodes. Those that the request omits stay.

    null removes a limit, and so does its name in `unset`. `per` is the period of `rate` and `rate_per_key`, such as
    `1m`. With `fair`, the keys take turns. Requests with the same `request` id take effect only once.
    """

    SETTINGS = _LIMITS

    queue: NewId
    concurrency: int | None = None
    rate: int | None = None
    per: Duration = "1s"
    per_key: int | None = None
    request: RequestId = None
    fair: bool = False
    rate_per_key: int | None = None
    unset: Annotated[list[str] | None, arguments.list_of(arguments.one_of(*_LIMITS))] = None

    def to_request(self) -> Request:
        """Convert to a request that a node of release 2.0 cannot misread.

        Such a node would remove the limits that are omitted. It does not know the field ``unset``, so sending that
        makes it refuse the request instead.
        """
        request = super().to_request()
        # Release 2.0 has no `rate_per_key`, so omitting only that is harmless.
        if {*self.omitted} - {"rate_per_key"}:
            request.body["unset"] = []
        return request


class FinishUpgrade(Operation[None], route="POST /v1/upgrade/finish", scope="admin"):
    """Enable the features of the newest release, once all nodes run it. No node can be downgraded afterwards."""


class Reopen(Operation[bool], route="POST /v1/reopen", scope="admin", response=responses.Reopened):
    """Open a cluster that is closed after a restore or a recovery. Its steps, timers and schedules continue."""


class Backup(Stream[bytes], route="POST /v1/backup", scope="admin values"):
    """Back up the current state of the whole cluster. The file contains all data of the runs, including secrets."""


class Metrics(Operation[str], route="GET /metrics", scope="read"):
    """Return this node's metrics in the Prometheus text format."""


# ------------------------------------------------------------------ access
class AddToken(Operation[TokenView], route="POST /v1/tokens", scope="admin", body="TokenRequest"):
    """Add a token. The token is a long random string, and `digest` is its SHA-256 in hexadecimal."""

    digest: Annotated[str, _matching("[0-9a-f]{64}", "a SHA-256, as 64 hexadecimal digits")]
    scopes: Annotated[Any, Kind(_check_scopes, list[str], _write_scopes)]
    name: Annotated[str, _matching(".{0,100}", "at most 100 printable characters")] = ""
    expires: Annotated[timedelta | str, _DURATION._replace(check=_check_lifetime)] = "90d"

    # The text that the audit log appends to the path.
    def subject(self, response: TokenView) -> str:
        return f"{response.id} with {','.join(response.scopes)}"


class Tokens(
    Operation[list[TokenView]], route="GET /v1/tokens", scope="admin", response=responses.Tokens
):
    """List the tokens."""


class CheckToken(Operation[TokenView], route="GET /v1/tokens/valid/{digest}", scope="admin"):
    """Show the token with this digest, if it is valid."""

    digest: Name


class RevokeToken(
    Operation[list[int]], route="DELETE /v1/tokens/{id}", scope="admin", response=responses.Revoked
):
    """Revoke a token."""

    id: Annotated[str, Kind(_token_id)]


class RevokeCertificate(
    Operation[list[int]],
    route="DELETE /v1/certificates/{serial}",
    scope="admin",
    response=responses.Revoked,
):
    """Revoke a certificate."""

    serial: Annotated[str, _matching("[0-9a-fA-F]{1,40}", "1 to 40 hexadecimal digits")]
