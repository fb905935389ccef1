"""The commands that delete runs and free their disk space: `delete`, `bulk delete` and `compact`.

A top-level run is deleted together with all its descendants, its *family*. A child's id starts with that run's id and a
slash. A *generation* is one history of a run id; a retry starts the next.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from raftoral.advice.wording import plural
from raftoral.cli.shared.options import (
    DEFAULT_URL,
    AsJson,
    Request,
    RunIdArgument,
    Url,
    Yes,
    client,
    print_error,
    report_success,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.client.clients import Client
    from raftoral.interface.views import RunView


def delete(
    run_id: RunIdArgument,
    yes: Yes = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only check that the run can be deleted.")
    ] = False,
    request: Request = None,
    node: Url = DEFAULT_URL,
    as_json: AsJson = False,
) -> None:
    """Delete a run that has ended, with its descendants.

    This takes the histories, results and streams of all generations, and cannot be undone. The id stays reserved.
    Forks and backups keep their copies, and so do the nodes' files until `raftoral compact`.
    """
    from contextlib import suppress

    from raftoral.errors import Forbidden, ResultExpired, UnknownRun

    with client(node) as http:
        generation = None
        if dry_run or not yes:
            # Pin the generation, so that the confirmation does not apply to a later one. That is optional: a token may
            # be allowed to delete but not to read, and the run may be gone while its descendants remain.
            with suppress(Forbidden, ResultExpired, UnknownRun):
                generation = http.show(run_id).generation
            # `delete` returns the number of runs in the family.
            runs = http.delete(run_id, generation=generation, dry_run=True)
            if dry_run:
                text = f"this would delete {_family(run_id, runs)}; nothing was changed"
                report_success(text, as_json, {"runs": runs})
                return
            question = f"Delete {_family(run_id, runs)}? This cannot be undone."
            yes = bool(runs) and typer.confirm(question, abort=True, err=True)
        runs = http.delete(run_id, generation=generation, request=request) if yes else 0
    text = f"deleted {_family(run_id, runs)}" if runs else f"run {run_id} is gone already"
    report_success(text, as_json, {"runs": runs})


def _family(run_id: str, runs: int) -> str:
    return f"the family of run {run_id}: {plural(runs, 'run')}"


def compact(node: Url = DEFAULT_URL, as_json: AsJson = False) -> None:
    """Free the disk space of deleted runs on every node.

    Each node drops its applied log entries and rewrites its files, while it keeps serving. `bulk delete` does this
    itself. Exits with 1 if a node could not finish.
    """
    with client(node) as http:
        is_complete = compact_nodes(http, as_json=as_json)
    raise typer.Exit(0 if is_complete else 1)


def compact_nodes(http: Client, *, as_json: bool = False) -> bool:
    """Compact every node and print the outcomes. Return whether all have finished."""
    from raftoral.cli.shared import render
    from raftoral.storage.disk_space import format_size

    outcomes = http.compact()
    if as_json:
        render.json(outcomes)
    for each in outcomes:
        if each.problem:
            print_error(
                f"node {each.node} is not fully compacted: {each.problem}. Then run `raftoral compact`"
            )
        elif each.size and not as_json:
            print(
                f"node {each.node} is compacted: its data takes {format_size(each.size)}, "
                f"and {format_size(each.free)} are free"
            )
        elif not as_json:
            print(f"node {each.node} is compacted; it keeps its data in memory")
    return not any(each.problem for each in outcomes)


# ------------------------------------------------------------------ what `bulk delete` takes
class Match(NamedTuple):
    """A top-level run to delete. ``generation`` is None if only its descendants are left."""

    id: str
    generation: int | None


class Selection(NamedTuple):
    """The families to delete. ``kinds`` groups them for the preview, and ``notes`` says what else to know."""

    families: list[Match]
    kinds: dict[str, list[str]]
    notes: list[str]


def select_families(http: Client, ended: Iterable[RunView], where: str) -> Selection:
    """Select the families whose top-level run is among ``ended``, or is gone and has left only matching runs."""
    from raftoral.cli.runs.compatibility import LIVE_STATUSES

    families: dict[str, Match] = {}
    kinds: dict[str, list[str]] = {}
    children: Counter[str] = Counter()
    workflows: set[str] = set()
    # Keep only ids and not the views, whose results together may be as large as the disk.
    for run in ended:
        workflows.add(run.name)
        # For "order-1/pay", this gives "order-1".
        top_level, is_child, _ = run.id.partition("/")
        if is_child:
            children[top_level] += 1
        elif run.id not in families:
            families[run.id] = Match(run.id, run.generation)
            kind = f"{run.name}@{run.version} {run.status} {run.error.name if run.error else ''}"
            kinds.setdefault(kind.strip(), []).append(run.id)
    # Matching children whose top-level run does not match, counted by that run. They are deleted only if that run is
    # gone, and they are all that is left of its family.
    kept = {name: number for name, number in children.items() if name not in families}
    for name in [name for name, number in kept.items() if _orphans(http, name) == number]:
        families[name] = Match(name, generation=None)
        kinds.setdefault("descendants of a run that is gone", []).append(name)
        del kept[name]
    notes = []
    if kept:
        notes.append(
            f"kept: {plural(sum(kept.values()), 'matching child run')}, such as of {next(iter(kept))}; "
            "a child is deleted only with its top-level run"
        )
    counts = http.count("status", where=where)
    if live := sum(each.runs for each in counts if each.status in LIVE_STATUSES):
        notes.append(f"kept: {plural(live, 'matching live run')}; `bulk cancel` ends them")
    # A version with a failure limit is rolled back if too many of its runs fail, and a deletion changes that rate.
    notes += [
        f"{each.name}@{each.version} has a failure limit, which counts only the runs that remain"
        for each in http.definitions()
        if each.name in workflows and each.state == "active" and each.max_failed is not None
    ]
    return Selection([*families.values()], kinds, notes)


def _orphans(http: Client, run_id: str) -> int:
    """Return the number of descendants of a run that is gone; 0 if it exists, or if one of them is live."""
    from raftoral.errors import ResultExpired, RunConflict, UnknownRun

    try:
        http.show(run_id)
    except ResultExpired, UnknownRun:
        try:
            # A dry run counts the descendants, and raises `RunConflict` if one is live.
            return http.delete(run_id, dry_run=True)
        except RunConflict, UnknownRun:
            pass
    return 0
