"""The options for canary deploys, and the `versions compare` command.

A *canary* is a version that takes only a share of the new runs; the *baseline* is the version that it is compared
with.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftoral.advice.wording import plural
from raftoral.cli.shared.options import DEFAULT_URL, AsJson, Url, client, refuse

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral import Client
    from raftoral.interface.canary_views import ComparisonView, VersionRuns

# The exit code for each outcome (`verdict`) of a comparison. "beyond" is a canary above its failure limit, "outage" one
# whose baseline fails about as often, and "too_early" one with too few runs to judge. Any other outcome exits with 0.
EXIT_CODES: Final = {"beyond": 1, "outage": 1, "too_early": 5}


def _parse_percentage(text: str) -> float:
    if not (matched := re.fullmatch(r"([0-9]{1,3}(?:\.[0-9]{1,2})?) ?%?", str(text).strip())):
        raise typer.BadParameter(f"write a percentage such as 5% or 0.25%, not {text!r}")
    return float(matched[1])


def _parse_share(text: str) -> int:
    if (number := _parse_percentage(text)) > 100 or not number.is_integer():
        raise typer.BadParameter(f"a share is a whole percentage up to 100, not {text!r}")
    return int(number)


Share = Annotated[
    int,
    typer.Option(
        "--percent",
        parser=_parse_share,
        metavar="PERCENT",
        help="The share of new runs for this version; the rest use the previous active version.",
    ),
]
MaxFailed = Annotated[
    float | None,
    typer.Option(
        "--max-failed",
        parser=_parse_percentage,
        metavar="PERCENT",
        help="The failure limit for a canary, such as 5%. Above it, the cluster rolls the version back.",
    ),
]
MinRuns = Annotated[
    int | None,
    typer.Option(
        "--min-runs",
        min=1,
        help="How many runs the canary must have before the limit applies (default: 20).",
    ),
]


def compare(
    name: Annotated[
        str,
        typer.Argument(
            metavar="NAME[@VERSION]", help="The workflow; by default its newest version in use."
        ),
    ],
    max_failed: Annotated[
        float | None,
        typer.Option(
            "--max-failed",
            parser=_parse_percentage,
            metavar="PERCENT",
            help="Use this failure limit instead of the version's own.",
        ),
    ] = None,
    min_runs: MinRuns = None,
    node: Url = DEFAULT_URL,
    as_json: AsJson = False,
) -> None:
    """Compare a version's runs with the previous version's.

    Runs are counted if they started on a version, or moved to it, after the share was set.
    Held, parked and overdue runs count as failed, and other live runs as not failed. Exit code 0: within the
    failure limit, or no limit is set; 1: above the limit; 5: too few runs to judge.
    """
    from raftoral.cli.shared import render
    from raftoral.interface.canary_views import pinned_callers, verdict_line

    name, version = parse_name_and_version(name) if "@" in name else (name, None)
    with client(node) as http:
        view = http.compare_versions(name, version, max_failed=max_failed, min_runs=min_runs)
        # Warnings about runs that bypass the shares: callers that name a version, and delayed starts.
        callers = [*pinned_callers(http.definitions(), name), *delayed_on_retired(http, name)]
    if as_json:
        render.json(view)
    else:
        columns = "share", "started", "completed", "failed", "held", "parked", "live", "median"
        rows = [_row(name, each) for each in (view.baseline, view.canary)]
        render.table((f"since {render.timestamp(view.since)}", *columns), rows)
        for line in (*_failure_lines(view), *callers, verdict_line(view)):
            render.line(line)
    raise typer.Exit(EXIT_CODES.get(view.verdict, 0))


def delayed_on_retired(http: Client, name: str = "") -> list[str]:
    """Return a warning for each retired version of a workflow, or of any, on which delayed runs will start."""
    from raftoral.errors import RaftoralError
    from raftoral.interface.explanations import cause_line

    # A *retired* version takes no new runs, but a start that was delayed keeps the version that it was given.
    # `causes` groups the runs that need attention by their reason.
    try:
        causes = http.attention().causes
    except RaftoralError:  # The commands that add these warnings also work without them.
        return []
    return [
        f"warning: {plural(each.runs, 'run')}: {cause_line(each)}"
        for each in causes
        if each.kind == "delayed" and name in ("", each.workflow)
    ]


def _row(name: str, runs: VersionRuns) -> tuple[str, ...]:
    """Return the table's row for one version.

    A *held* run has a step that waits for an operator, and a *parked* run is blocked. ``runs.failed`` includes the held
    runs, which get a column of their own here.
    """
    median, failed = runs.median_ms, runs.failed - runs.held
    if median is None:
        median_text = ""
    elif median < 1_000:
        median_text = f"{median} ms"
    else:
        median_text = f"{median / 1_000:,.1f} s"
    return (
        f"{name}@{runs.version}",
        f"{runs.percent} %",
        f"{runs.started:,}",
        f"{runs.completed:,}",
        f"{failed:,} ({100 * failed / (runs.counted or 1):.0f} %)",
        f"{runs.held:,}",
        f"{runs.parked:,}",
        f"{runs.live:,}",
        median_text,
    )


def _failure_lines(view: ComparisonView) -> Iterator[str]:
    """Yield up to ten kinds of failure that occur only in the canary, each with a command to debug an example."""
    from shlex import quote

    from raftoral.machines.retry.refused_children import START_REFUSED

    for failure_group in view.only_in_canary[:10]:
        step = f" at `{failure_group.step}`" if failure_group.step else ""
        cause = (failure_group.error or "parked") + step
        example = f"raftoral repl {quote(failure_group.example)}"
        # The canary has refused the input of these runs, so there is no history to debug.
        if failure_group.error == START_REFUSED:
            example = f"version {view.baseline.version} accepts their input, as of {failure_group.example}"
        yield f"only in {view.name}@{view.canary.version}: {cause}, {plural(failure_group.runs, 'run')}: {example}"


def parse_name_and_version(text: str) -> tuple[str, int]:
    """Parse a string such as ``order@2`` into name and version. Exits with 2 if it is malformed."""
    name, _, number = text.rpartition("@")
    if not name or not (number.isascii() and number.isdecimal() and len(number) < 10):
        refuse(f"a version is written as NAME@VERSION, such as order@2, not {text!r}")
    return name, int(number)
