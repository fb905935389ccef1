"""Views that compare a canary version with its baseline, and their text for the CLI, console and log.

A canary is a version that receives a percentage (its *share*) of the new runs. Its baseline is the version before it.

A run is *parked* if it is stuck until its code is fixed or a node can continue it. It is *held* if a step has failed
and waits for an operator's decision. Both count against a canary. The *verdict* is the result of the comparison.

The last three functions explain why new runs may not follow the shares: a node lacks a version's code, or another
workflow calls one fixed version. ``order@3`` is version 3 of the workflow `order`. `Public` marks a field that holds no
secret data.
"""

from __future__ import annotations

import shlex
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftoral.interface.call_views import CallerView
from raftoral.interface.secrecy import Public  # noqa: TC001 - the marks are read at run time
from raftoral.values import instant_of

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Sequence

    from raftoral.interface.views import DefinitionView


@dataclass(frozen=True, slots=True)
class VersionRuns:
    """Run statistics of one version in a comparison. The version currently receives ``percent`` of new runs.

    ``started`` includes cancelled and terminated runs. ``median_ms`` is the median duration of completed runs,
    sampled from the newest 200 of each group. ``failed`` includes the ``held`` runs, which count as failed.
    """

    version: Public[int]
    percent: Public[int]
    started: Public[int]
    completed: Public[int]
    failed: Public[int]
    parked: Public[int]
    live: Public[int]
    median_ms: Public[int | None] = None
    held: Public[int] = 0

    @property
    def outcomes(self) -> int:
        """The number of runs that have completed, failed or parked."""
        return self.completed + self.failed + self.parked

    @property
    def counted(self) -> int:
        """The number of runs that count towards a failure limit: all but the cancelled and terminated ones."""
        return self.outcomes + self.live

    @property
    def failure_percent(self) -> float:
        """The percentage of the `counted` runs that failed or were parked."""
        return 100 * (self.failed + self.parked) / (self.counted or 1)


@dataclass(frozen=True, slots=True)
class FailureCount:
    """The number of ``runs`` that failed with the same ``error`` at the same ``step``; parked runs have no error.

    ``example`` is the id of one of these runs.
    """

    error: Public[str]
    step: Public[str]
    runs: Public[int]
    example: Public[str]


@dataclass(frozen=True, slots=True)
class ComparisonView:
    """A comparison of a ``canary`` version with its ``baseline``, over the runs ``since`` its share was set.

    ``verdict`` is ``no_limit``, ``too_early`` (fewer than ``min_runs`` runs, or too few for a significant result),
    ``within`` or ``beyond`` the limit of ``max_failed`` percent, or ``outage`` if the baseline fails about as often.
    If the cluster has ``rolled_back`` the canary, ``rolled_back_at`` says when and ``rollback`` says why.
    """

    name: Public[str]
    since: Public[int]
    baseline: Public[VersionRuns]
    canary: Public[VersionRuns]
    verdict: Public[str]
    max_failed: Public[float | None] = None
    min_runs: Public[int] = 0
    only_in_canary: Public[list[FailureCount]] = field(default_factory=list)
    rolled_back: Public[bool] = False
    rolled_back_at: Public[int] = 0
    rollback: Public[str] = ""


def verdict_line(view: ComparisonView) -> str:
    """Format the verdict of a comparison."""
    canary = view.canary
    # The cluster has rolled the canary back. The counts may have changed since, so show the reason that it stored then.
    if view.rolled_back_at and view.verdict == "beyond":
        at = instant_of(view.rolled_back_at)
        return f"rolled back at {at:%Y-%m-%d %H:%M:%S} UTC: {view.rollback}"
    if view.max_failed is None:
        return "no failure limit is set; `--max-failed` sets one"
    # It can be too early for two reasons: too few runs, or a rate above the limit that may still be chance.
    if view.verdict == "too_early" and canary.counted < view.min_runs:
        return f"too early: the limit applies from {view.min_runs:,} runs, and there are {canary.counted:,}"
    failures, limit = _failures_text(canary), f"the limit of {view.max_failed:g} %"
    if view.verdict == "too_early":
        return f"too early: {failures}. That is above {limit}, but not yet significantly"
    line = f"{'within' if view.verdict == 'within' else 'beyond'} {limit}: {failures}"
    baseline = f"{view.name}@{view.baseline.version}"
    if view.verdict == "outage":
        return f"{line}. There is no rollback, since {baseline} fails too: {_failures_text(view.baseline)}"
    if view.verdict == "beyond" and canary.failure_percent <= view.max_failed:
        # Suppose that the limit is 10 %, and of 100 runs 5 have failed at a late step, while 95 have not got that far.
        # The verdict can be "beyond" although the line shows 5 %, so it needs an explanation.
        line += f". Runs fail where those of {baseline} complete"
    return f"{line}. It was rolled back" if view.rolled_back else line


def _failures_text(runs: VersionRuns) -> str:
    """Say how many of a version's runs have failed, and how many still may."""
    ends = "failed, parked or are held" if runs.held else "failed or parked"
    failed = f"{runs.failed + runs.parked:,} of {runs.counted:,} runs {ends}"
    verb = "is" if runs.live == 1 else "are"
    running = f"; {runs.live:,} {verb} running" if runs.live else ""
    return f"{failed} ({runs.failure_percent:.3g} %){running}"


def rollback_line(view: DefinitionView) -> str:
    """Return a message that says why the cluster rolled a version back."""
    return f"{view.name}@{view.version} was rolled back: {view.rollback}"


def planned_shares(
    views: Iterable[DefinitionView], name: str, drafts: Container[int] = ()
) -> dict[int, int]:
    """Return the share of each version of a workflow, once the nodes have the code of all active versions.

    Versions in the state "draft" count as active if their numbers are in ``drafts``. If version 4 is set to 10 % and
    version 3 to 100 %, the result is ``{4: 10, 3: 90}``.
    """
    from raftoral.registry.catalog import resolve_shares

    return resolve_shares(
        {
            each.version: each.percent
            for each in views
            if each.name == name
            and (each.state == "active" or (each.state == "draft" and each.version in drafts))
        }
    )


def skipped_versions(views: Sequence[DefinitionView]) -> Iterator[str]:
    """Yield a line for each version that gets no new runs only because the node has older code."""
    by_name: dict[str, dict[int, DefinitionView]] = {}
    for view in views:
        by_name.setdefault(view.name, {})[view.version] = view
    for name, versions in by_name.items():
        # `share` is what the responding node really gives a version, and `planned_shares` what it should get. Early
        # releases report no shares, and every version would then look skipped.
        has_shares = any(each.share for each in versions.values())
        for version, share in planned_shares(versions.values(), name).items():
            if has_shares and share and not versions[version].share:
                yield (
                    f"{name}@{version} is active, but this node has older code. It takes new runs "
                    f"on nodes that have its code; to prevent that: "
                    f"raftoral versions retire {shlex.quote(name)}@{version}"
                )


def pinned_callers(
    views: Sequence[DefinitionView], name: str, callers: Iterable[CallerView] | None = None
) -> Iterator[str]:
    """Yield a line for each workflow that calls a version of ``name`` whose share is below 100 %.

    A workflow in Raftoral's own language, `.rwf`, is bound to the versions that it calls. If `order@3` calls
    `payment@2`, a rollback of `payment@2` does not stop those calls, and the operator must be told. By default,
    ``callers`` are the versions with a share.
    """
    if callers is None:
        # A view lists `calls` only if its version has a share. None stands for the caller's number of live runs, which
        # is unknown here.
        callers = (CallerView(each.name, each.version, None, each.calls) for each in views)
    has_share = {(each.name, each.version) for each in views if each.share}
    shares = {f"{each.name}@{each.version}": each.share for each in views if each.name == name}
    for caller in callers:
        for called in caller.calls:
            # Only calls from other workflows to this one matter.
            if caller.name == name or called not in shares:
                continue
            if (share := shares[called]) == 100:
                continue
            relation = (
                f"always calls {called}, regardless of its share"
                if share
                else f"still calls {called}"
            )
            # A new version of the caller helps only for new runs, so suggest it only if the caller still gets some.
            if (caller.name, caller.version) in has_share:
                relation += ": deploy a new version of it to change that"
            yield f"{caller} {relation}"
