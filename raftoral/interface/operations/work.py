"""The one operation of workers, and those that manage them.

A *worker* is a process that executes activities for the nodes, and reaches them only through the API. All its messages
are requests of `Work`, each with a ``kind`` and opaque ``data``. With "offer" it publishes which activities it has.
With "open" it starts a session with an *owner*, a node that executes runs, and with "exchange" it takes steps and
reports on them. `raftoral.runtime.execution.remote.protocol` has the messages.

Each class declares one API call: its route, the token permission (``scope``) that it needs, and its arguments as
fields.
"""

from base64 import b64decode
from typing import Annotated, Final

from raftoral.interface.operations import arguments, responses
from raftoral.interface.operations.arguments import Kind, Name, Timeout
from raftoral.interface.operations.base import Need, Operation
from raftoral.interface.worker_views import WorkersView

# The other kinds: "nodes" and "cluster" ask for the nodes and the cluster's id; "declare" says how safe each activity
# is to repeat; "wait" is the long poll for steps; and "outbox" serves a worker that delivers the application's table of
# starts and messages. Routine kinds are too frequent for the audit log.
_ROUTINE: Final = ("nodes", "cluster", "declare", "wait", "exchange", "outbox")
_KINDS: Final = ("offer", "open", *_ROUTINE)


def _check_kind(value: object) -> object:
    if value not in _KINDS:
        raise ValueError(f"must be one of {', '.join(_KINDS)}")
    return value


def _check_data(value: object) -> bytes:
    if isinstance(value, bytes):
        return value
    try:
        return b64decode(arguments.text(value), validate=True)
    except ValueError:
        raise ValueError("must be bytes, or in JSON a string in base64") from None


class Work(
    Operation[tuple[bytes, int]], route="POST /v1/work", scope="work", response=responses.Worked
):
    """Take steps from the node `owner`, and report on them. Any node forwards the request.

    The protocol is private to `raftoral worker`, and may change with any release.
    """

    protocol: int
    owner: Annotated[int, arguments.whole(0, 2**32 - 1)]
    kind: Annotated[str, Kind(_check_kind)]
    data: Annotated[bytes, Kind(_check_data)]
    timeout: Timeout = 0
    # A server replaces this with the id of the caller's token or certificate, if it has one.
    caller: Annotated[str, arguments.CREDENTIAL] = ""

    # The scope `work` alone does not allow delivering an outbox, which reads runs and acts on them.
    def further_needs(self) -> list[Need]:
        return [Need("read values act")] if self.kind == "outbox" else []

    def is_routine(self) -> bool:
        return self.kind in _ROUTINE

    # The text that the audit log appends to the path.
    def subject(self, response: responses.Worked) -> str:
        return f"a session with node {self.owner}" if self.kind == "open" else "offers"

    def response_of(self, result: tuple[bytes, int]) -> responses.Worked:
        return responses.Worked(*result)

    def result_of(self, response: responses.Worked) -> tuple[bytes, int]:
        return response.data, response.node


class Workers(Operation[WorkersView], route="GET /v1/workers", scope="read"):
    """List the workers, and the activities whose steps go to workers or other nodes."""


# The cluster remembers an activity while its workers are away, and steps wait for them. A run that *parks* is marked as
# stuck instead.
class ForgetActivity(
    Operation[None], route="DELETE /v1/workers/activities/{name}", scope="operate"
):
    """Forget that workers have offered an activity, so that its runs park instead of waiting."""

    name: Name
