"""The operations on approvals."""

from raftoral.interface import views
from raftoral.interface.operations import responses
from raftoral.interface.operations.arguments import Actor, Limit, Name, Payload
from raftoral.interface.operations.base import Operation


class ListApprovals(
    Operation[list[views.ApprovalView]],
    route="GET /v1/approvals",
    scope="read",
    response=responses.Approvals,
):
    """List the open approvals of all runs, oldest first. `after` is the `cursor` of the previous page's last one."""

    workflow: Name | None = None
    name: str | None = None
    limit: Limit = 100
    after: str | None = None


class ShowApproval(Operation[views.ApprovalView], route="GET /v1/approvals/show", scope="read"):
    """Show an open approval, with the JSON schema of its decision."""

    id: str


class Decide(Operation[None], route="POST /v1/approvals/decide", scope="act"):
    """Decide the approval with this `id`. Repeating the same decision succeeds, and another one is refused."""

    id: str
    decision: Payload = None
    by: Actor = ""
