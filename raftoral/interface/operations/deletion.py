"""The operations that delete runs and free their disk space.

Each class declares one API call: its route, the token permission (``scope``) that it needs, and its arguments as
fields. Its docstring is the call's description in OpenAPI.
"""

from raftoral.interface.operations import responses
from raftoral.interface.operations.arguments import RequestId, RunId, Timeout
from raftoral.interface.operations.base import Operation
from raftoral.interface.views import CompactionView


class Delete(
    Operation[int], route="POST /v1/runs/{id}/delete", scope="operate", response=responses.Deleted
):
    """Delete a top-level run that has ended, with all its generations and descendants. This cannot be undone.

    It is refused for a child, and while any descendant is live. With `generation`, it is also refused if the run is
    at another one. With `dry_run`, the response is the same but nothing changes. Requests with the same `request` id
    take effect only once.
    """

    id: RunId
    # A generation is one history of a run. A retry or a restart begins the next.
    generation: int | None = None
    dry_run: bool = False
    request: RequestId = None
    slow = True  # It waits until the descendants are gone.

    # The text that the audit log appends to the path.
    def subject(self, response: responses.Deleted) -> str:
        noun = "run" if response.runs == 1 else "runs"
        suffix = ", dry run" if self.dry_run else ""
        return f"{response.runs} {noun}{suffix}"


class Compact(
    Operation[list[CompactionView]],
    route="POST /v1/compact",
    scope="operate",
    response=responses.Compactions,
):
    """Rewrite the data of every node without what was deleted, which frees that disk space.

    The response is sent when all nodes are done or `wait_ms` has passed. To keep waiting, repeat the request with
    the same `request` id.
    """

    request: RequestId = None
    timeout: Timeout = 25

    # A client repeats the request until this is true, or its timeout has passed.
    def is_final(self, response: responses.Compactions) -> bool:
        return all(each.done for each in response.nodes)
