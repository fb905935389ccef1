"""Advice: a command that `show` offers is accepted. The calm and the liveness laws check that it works."""

from __future__ import annotations

from shlex import quote

from raftoral import ResultExpired, RunConflict, RunEnded, UnknownRun
from tests.harness.runs.outputs import suggested_commands


def _is_outdated(request, after):
    """Return whether a run has expired on time, or its parent has retried it, since `show` offered a command."""
    before = request.before
    if isinstance(request.value, ResultExpired):
        return bool(before.retry_until) and before.retry_until <= request.ended
    return before.ended and after is not None and after.generation > before.generation


async def check_offer(player, request):
    """A command that `raftoral show` offered just before is not refused."""
    if request.outcome == "unknown" or request.before is None:
        return
    command, version = f"`raftoral {request.do} {quote(request.run)}", request.action.get("version")
    if request.do == "retry" and version not in (None, request.before.version):
        command += f" --version {version}"
    offered = any(f"{command}`" in line for line in suggested_commands(request.before))
    if not offered:
        return
    is_refused = request.outcome == "refused"
    is_gone = isinstance(request.value, ResultExpired | UnknownRun)
    is_judged = player.record.tally.judges(
        id_of_another_request=request.id and isinstance(request.value, RunConflict),
        deleted=is_gone and player.record.accepted(request.run, "delete"),
        run_ended=isinstance(request.value, RunEnded),
        outdated=is_refused and _is_outdated(request, await player.show(request.run)),
    )
    if is_judged and is_refused:
        player.report(f"advice/{request.do} is offered and refused", request.value)
