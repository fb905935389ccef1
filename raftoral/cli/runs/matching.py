"""Applies one action to all runs that match a filter, after a preview and a confirmation.

An operator wants to cancel 40 orders, and a slip in the filter matches 40,000. So `apply_to_matching` first prints how
many runs of each kind it has found, and asks. It then acts on exactly those runs, and not on any that have come to
match since. A run that refuses does not stop the others: `apply_to_each` collects a line for each failure.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Annotated, Final, TypeAlias, TypeVar

import typer

from raftoral.cli.runs.backlog import note_backlog
from raftoral.cli.shared.options import (
    client,
    print_error,
    refuse,
)
from raftoral.client.paging import iter_runs

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftoral.cli.runs.deletion import Match
    from raftoral.client.clients import Client
    from raftoral.interface.views import RunView


R = TypeVar("R", bound="RunView | Match | str")
Action: TypeAlias = "Callable[[Client, RunView], object]"

DryRun = Annotated[bool, typer.Option("--dry-run", help="Only show the preview.")]
CONCURRENCY: Final = 8
"""How many requests `apply_to_each` has in flight."""


def check_filter(where: str) -> None:
    """Refuse an empty filter, which would match every run."""
    if not where.strip():
        refuse("--where is empty; for all runs write --where 'version > 0'")


def apply_to_matching(
    verb: str,
    where: str,
    statuses: tuple[str, ...],
    yes: bool,
    dry_run: bool,
    node: str,
    action: Action,
    *,
    check: Action | None = None,
    select: Callable[[Client, list[RunView]], list[RunView]] = lambda _http, runs: runs,
    version: int | None = None,
    batches: Callable[[list[RunView]], Iterable[list[RunView]]] = lambda runs: [runs],
    note: str = "",
) -> None:
    """Preview the matching runs, prompt for confirmation, then apply the action to exactly those runs.

    Exits with 1 if the action fails for any run.

    - ``verb`` names the action in the output, and ``yes`` skips the prompt.
    - ``dry_run`` stops after the preview. It then calls ``check`` for each run, which raises what the action would.
    - ``select`` narrows the matching runs.
    - ``version`` is where the action moves runs.
    - ``batches`` orders the runs: each batch finishes before the next one starts.
    - ``note`` explains the result on stderr.
    """
    from raftoral.cli.shared import render

    check_filter(where)
    with client(node) as http:
        # Say if Django's tasks still wait in the application's database, and so have no runs yet.
        note_backlog(http, "this command does not reach them, so repeat it once they are delivered")
        runs = select(http, [*iter_runs(http, statuses, where=where)])
        names = sorted({run.name for run in runs})
        if version is not None and len(names) > 1:
            refuse(
                f"a version belongs to one workflow, and these runs have {len(names)}: {', '.join(names[:5])}. "
                f'Add `workflow == "{names[0]}"` to the filter'
            )
        # The preview has one line for each combination of workflow, version, status and error.
        kinds = [
            f"{run.name}@{run.version} {run.status} {run.error.name if run.error else ''}".strip()
            for run in runs
        ]
        for kind, number in Counter(kinds).most_common():
            render.line(f"{number:>7,}  {kind}, such as {runs[kinds.index(kind)].id}")
        target = f" on version {version}" if version is not None else ""
        noun = "run" if len(runs) == 1 else "runs"
        print(f"{len(runs):,} {noun} to {verb}{target}")
        if dry_run and check is not None and runs:
            refusals = apply_to_each(http, runs, check, "check")
            for refusal in refusals:
                render.line(refusal)
            print(f"{len(runs) - len(refusals):,} would be accepted, {len(refusals):,} refused")
        if dry_run or not runs or not (yes or typer.confirm("Continue?", abort=True, err=True)):
            return
        failures = [
            line for batch in batches(runs) for line in apply_to_each(http, batch, action, verb)
        ]
    for failure in failures:
        print_error(failure)
    print(f"{len(runs) - len(failures):,} succeeded, {len(failures):,} failed")
    if note and len(failures) < len(runs):
        typer.echo(f"note: {note}", err=True)
    raise typer.Exit(1 if failures else 0)


def apply_to_each(
    http: Client, runs: list[R], action: Callable[[Client, R], object], label: str
) -> list[str]:
    """Apply an action to the runs concurrently, and return a line for each one that it failed for."""
    from concurrent.futures import ThreadPoolExecutor

    from raftoral.cli.shared import render
    from raftoral.errors import Forbidden, RaftoralError, Unauthenticated

    def attempt(run: R) -> str:
        try:
            action(http, run)
        # A token's problem ends the whole command, instead of being reported for each run.
        except Forbidden, Unauthenticated:
            raise
        except RaftoralError as error:
            return f"{getattr(run, 'id', run)}: {error}"
        return ""

    pool = ThreadPoolExecutor(CONCURRENCY)
    try:
        return [*filter(None, render.with_progress(pool.map(attempt, runs), label, len(runs)))]
    finally:
        pool.shutdown(cancel_futures=True)
