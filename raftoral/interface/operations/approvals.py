"""The operations on approvals: steps at which a run waits for a person's decision.

Each class declares one API call: its route, the token permission (``scope``) that it needs, and its arguments as
fields. Its docstring is the call's description in OpenAPI.

A token may be limited to one *target*, here a workflow: ``decide:refund`` decides only the approvals of `refund`. An
approval's id does not show the workflow, so `targets` names none, and `find_targets` looks it up.
"""

from raftoral.interface import views
from raftoral.interface.operations import responses, runs
from raftoral.interface.operations.arguments import Actor, Limit, Name, Payload
from raftoral.interface.operations.base import Operation, Perform


async def _workflow_of(approval_id: str, perform: Perform) -> list[str]:
    """Return the workflow of an approval's run, as a list of one; empty if the id names no run.

    An approval's id is its run's id, a colon and a digest. If the run's id is reused after this lookup, the new run
    does not have the approval, so the token gains nothing.
    """
    run_id = approval_id.rpartition(":")[0]
    return [(await perform(runs.Show(run_id))).name] if run_id else []


class ListApprovals(
    Operation[list[views.ApprovalView]],
    route="GET /v1/approvals",
    scope="read",
    response=responses.Approvals,
    target="workflow",
):
    """List the open approvals of all runs, oldest first. `after` is the `cursor` of the previous page's last one."""

    workflow: Name | None = None
    name: str | None = None
    limit: Limit = 100
    after: str | None = None


class ShowApproval(
    Operation[views.ApprovalView], route="GET /v1/approvals/show", scope="read", target="id"
):
    """Show an open approval, with the JSON schema of its decision. With `or_ended=1`, also show how one has ended."""

    id: str
    or_ended: bool = False

    def targets(self) -> list[str]:
        return []

    async def find_targets(self, perform: Perform) -> list[str]:
        return await _workflow_of(self.id, perform)


class Decide(Operation[None], route="POST /v1/approvals/decide", scope="act", target="id"):
    """Decide the approval with this `id`. Repeating the same decision succeeds, and another one is refused."""

    id: str
    decision: Payload = None
    by: Actor = ""

    def targets(self) -> list[str]:
        return []

    async def find_targets(self, perform: Perform) -> list[str]:
        return await _workflow_of(self.id, perform)
