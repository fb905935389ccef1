"""Advice: a command that `show` offers is accepted. The calm and the liveness laws check that it works."""

from __future__ import annotations

from shlex import quote

from raftoral import ResultExpired, RunConflict, RunEnded, UnknownRun
from tests.harness.runs.outputs import suggested_commands


def check_offer(player, request):
    """A command that `raftoral show` offered just before is not refused."""
    if request.outcome != "refused" or request.before is None:
        return
    if request.id and isinstance(request.value, RunConflict):
        return  # The id belongs to another request.
    is_gone = isinstance(request.value, ResultExpired | UnknownRun)
    if is_gone and player.record.accepted(request.run, "delete"):
        return
    command, version = f"`raftoral {request.do} {quote(request.run)}", request.action.get("version")
    if request.do == "retry" and version not in (None, request.before.version):
        command += f" --version {version}"
    offered = any(f"{command}`" in line for line in suggested_commands(request.before))
    if offered and not isinstance(request.value, RunEnded):
        player.report(f"advice/{request.do} is offered and refused", request.value)
