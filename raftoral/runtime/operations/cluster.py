"""The operations on the cluster: its nodes, queues, upgrades, backups, tokens and certificates."""

import re
from collections.abc import Iterable
from datetime import timedelta
from typing import Annotated, Any, get_args

from raftoral.runtime.operations import arguments, responses
from raftoral.runtime.operations.arguments import Duration, Kind, Name, NewId, RequestId
from raftoral.runtime.operations.base import Operation, Stream
from raftoral.runtime.views import ClusterView, NodeView, QueueView, TokenView
from raftoral.security.tokens import checked_scopes, digest_of

_DURATION: Kind = get_args(Duration)[1]


def _node(value: object) -> str:
    return str(arguments.NUMBER.check(value)) if isinstance(value, int) else arguments.name(value)


def _scopes(value: object) -> list[str]:
    many = isinstance(value, Iterable) and not isinstance(value, str)
    check = arguments.list_of(arguments.TEXT).check if many else arguments.text
    return checked_scopes(check(value))


def _replicas(value: object) -> int:
    if (found := arguments.NUMBER.check(value)) not in (3, 5):
        raise arguments.expected("3, which survives one failure, or 5, which survives two", value)
    return int(found)


def _matching(pattern: str, what: str) -> Kind:
    def check(value: object) -> str:
        found = arguments.text(value)
        if not (re.fullmatch(pattern, found) and found.isprintable()):
            raise ValueError(f"must be {what}")  # Not quoted: it may be a token, given by mistake.
        return found

    return Kind(check)


def _lifetime(value: object) -> object:
    if not timedelta(0) < (found := _DURATION.check(value)) <= timedelta(days=3_660):
        raise arguments.expected("a duration of up to ten years", value)
    return found


def _token_id(value: object) -> str:
    """A token itself is not sent: paths are logged."""
    found = arguments.name(value)
    return digest_of(found)[:12] if found.startswith("rft_") else found


class Status(Operation[ClusterView], route="GET /v1/status", scope="read"):
    """Show the state of the cluster, as this node knows it."""


class Nodes(
    Operation[list[NodeView]], route="GET /v1/nodes", scope="read", response=responses.Nodes
):
    """List the nodes of the cluster."""


class RemoveNode(Operation[None], route="POST /v1/nodes/{node}/remove", scope="admin"):
    """Remove a node permanently, by number or name. The list of nodes shows the progress.

    `grace` is how long its running activities have to end, such as `10m`; an hour by default.
    """

    node: Annotated[int | str, Kind(_node)]
    grace: Duration | None = None


class SetReplicas(Operation[None], route="PUT /v1/replicas", scope="admin"):
    """Keep 3 or 5 replicas of each group. The groups change a few at a time; the status shows the progress."""

    replicas: Annotated[int, Kind(_replicas, int)]


class Queues(
    Operation[list[QueueView]], route="GET /v1/queues", scope="read", response=responses.Queues
):
    """List the queues, by name, with how many calls run and wait."""


class PutQueue(Operation[None], route="PUT /v1/queues/{queue}", scope="operate"):
    """Set the limits of a queue, at once and on all nodes.

    null is no limit, and `per` is the period of the rate, such as `1m`. Changes with the same `request` take
    effect once.
    """

    queue: NewId
    concurrency: int | None = None
    rate: int | None = None
    per: Duration = "1s"
    per_key: int | None = None
    request: RequestId = None


class FinishUpgrade(Operation[None], route="POST /v1/upgrade/finish", scope="admin"):
    """Enable what the newest release brought, once all nodes run it. No node can go back after that."""


class Backup(Stream[bytes], route="POST /v1/backup", scope="admin values"):
    """Back up the whole cluster as it is now. The file has all secrets of the runs."""


class Metrics(Operation[str], route="GET /metrics", scope="read"):
    """Return the metrics of this node, for Prometheus."""


# ------------------------------------------------------------------ access
class AddToken(Operation[TokenView], route="POST /v1/tokens", scope="admin", body="TokenRequest"):
    """Add a token. `digest` is the SHA-256, in hexadecimal digits, of a long random string, which is the token."""

    digest: Annotated[str, _matching("[0-9a-f]{64}", "a SHA-256, as 64 hexadecimal digits")]
    scopes: Annotated[Any, Kind(_scopes, list[str])]
    name: Annotated[str, _matching(".{0,100}", "at most 100 printable characters")] = ""
    expires: Annotated[timedelta | str, _DURATION._replace(check=_lifetime)] = "90d"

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
