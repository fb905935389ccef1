"""The command `raftoral bulk resolve`, which gives one decision on the held steps of many runs.

A bank was down, and 1,000 payouts are *held*: each has a step that waits for an operator's decision, the *verdict*.
``--again`` attempts them all again. But some have timed out, and so are *in doubt*: the bank may have paid them, and
could pay twice. So the command leaves out each step for which one verdict for all would be unsafe, and its preview says
why.

An ``at_most_once`` step is one that its author has declared unsafe to repeat. A `HoldView` describes one held step.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Literal

import typer

from raftoral.cli.runs.compatibility import LIVE_STATUSES
from raftoral.cli.runs.listing import STATUSES
from raftoral.cli.runs.matching import DryRun, apply_to_each, apply_to_matching, check_filter
from raftoral.cli.shared.options import (
    DEFAULT_URL,
    Reason,
    Url,
    Where,
    Yes,
    refuse,
)

if TYPE_CHECKING:
    from raftoral.client.clients import Client
    from raftoral.interface.views import HoldView, RunView


def resolve(
    where: Where = "held == true",
    again: Annotated[
        bool,
        typer.Option("--again", help="Attempt the steps again, with the same idempotency keys."),
    ] = False,
    fail: Annotated[
        bool, typer.Option("--fail", help="The steps were not done; raise their errors.")
    ] = False,
    activity: Annotated[
        str | None, typer.Option("--activity", help="Only steps of this activity.")
    ] = None,
    error: Annotated[
        str | None, typer.Option("--error", help="Only steps that are held after this error.")
    ] = None,
    in_doubt: Annotated[
        bool | None,
        typer.Option(
            "--in-doubt/--not-in-doubt",
            help="Only steps that are, or are not, in doubt. --in-doubt says that you have checked their service.",
        ),
    ] = None,
    reason: Reason = "",
    yes: Yes = False,
    dry_run: DryRun = False,
    node: Url = DEFAULT_URL,
) -> None:
    """Give one verdict on the held steps of the matching runs.

    Of the steps that are in doubt, --again takes those that are safe to repeat, and --fail none. With --in-doubt,
    both take all but those with at_most_once, and --fail also closes the entries of steps that have ended in doubt.
    """
    from raftoral.cli.shared import render
    from raftoral.interface.views import HOLDS_LISTED_MAX

    if again == fail:
        refuse("give exactly one of --again and --fail")
    # The steps that get the verdict, by run id. `select` fills this, and `action` reads it.
    chosen: dict[str, list[HoldView]] = {}

    def is_selected(hold: HoldView) -> bool:
        return (
            activity in (None, hold.activity)
            and error in (None, hold.error)
            and in_doubt in (None, hold.in_doubt)
        )

    def needs_whole_view(run: RunView) -> bool:
        """Return whether a run must be fetched by itself, because its entry in the list of runs is not enough.

        That entry has at most `HOLDS_LISTED_MAX` held steps, and does not say which are safe to repeat.
        """
        has_doubt = again and any(is_selected(each) and each.in_doubt for each in run.holds)
        return has_doubt or len(run.holds) >= HOLDS_LISTED_MAX

    def select(http: Client, runs: list[RunView]) -> list[RunView]:
        """Fill ``chosen`` with the steps that get the verdict, print the preview, and return their runs."""
        # Each line of the preview, with the run id of each step that it describes.
        lines: dict[str, list[str]] = {}
        # The runs that were fetched by themselves, by id.
        whole: dict[str, RunView] = {}

        def read(http: Client, run: RunView) -> None:
            whole[run.id] = http.show(run.id)

        if failures := apply_to_each(http, [*filter(needs_whole_view, runs)], read, "read"):
            refuse(f"cannot read run {failures[0]}")
        for run in runs:
            shown = whole.get(run.id, run)
            repeatable = _repeatable(shown)
            for hold in filter(is_selected, shown.holds):
                # A step in doubt is safe only if it is to be attempted again, and doing it twice does no harm. Any
                # other step in doubt needs --in-doubt, the operator's word that its service was checked.
                is_safe = not hold.in_doubt or (again and hold.path in repeatable)
                left_out = _why_left_out(hold, is_allowed=is_safe or bool(in_doubt), again=again)
                if not left_out:
                    chosen.setdefault(run.id, []).append(hold)
                line = _hold_line(hold, left_out, is_safe=is_safe, again=again)
                lines.setdefault(line, []).append(run.id)
        for line, ids in lines.items():
            render.line(f"{len(ids):>7,}  {line}; such as in {ids[0]}")
        return [run for run in runs if run.id in chosen]

    def action(http: Client, run: RunView) -> None:
        _resolve_all(http, run.id, chosen[run.id], "again" if again else "fail", reason)

    check_filter(where)
    where = f"held == true and ({where}\n)"  # The filter may end in a comment.
    # A run that has ended may still list a step in doubt. Of the verdicts here, only --fail with --in-doubt applies to
    # such a step, so only then are ended runs searched too.
    statuses = STATUSES if fail and in_doubt else LIVE_STATUSES
    apply_to_matching("resolve", where, statuses, yes, dry_run, node, action, select=select)


def _repeatable(run: RunView) -> set[str]:
    """Return the paths of a run's held steps that are safe to attempt again.

    A view describes the attempts of only its first steps. Any other step counts as safe if all described held steps of
    the same activity are.
    """
    shown = {each.path: each.repeatable for each in run.attempts}
    # Only a held step has a `hold_cause`.
    held = [each for each in run.attempts if each.hold_cause]
    unsafe = {each.activity for each in held if not each.repeatable}
    safe = {each.activity for each in held} - unsafe
    return {each.path for each in run.holds if shown.get(each.path, each.activity in safe)}


def _resolve_all(
    http: Client, run_id: str, holds: list[HoldView], verdict: Literal["again", "fail"], reason: str
) -> None:
    """Give one verdict on held steps of a run."""
    from raftoral.errors import UsageError

    for hold in holds:
        # With `held_since`, the verdict does not apply if the step was held anew after the preview. For a step that has
        # ended, the node would refuse any `held_since`.
        since = None if hold.ended else hold.since
        try:
            http.resolve(run_id, hold.path, verdict, reason=reason, held_since=since)
        except UsageError:
            # The verdict on an earlier step may have ended this one. That is no error. So raise only if there was no
            # earlier step, or if this one is still held.
            if hold is holds[0] or hold in http.show(run_id).holds:
                raise


def _why_left_out(hold: HoldView, *, is_allowed: bool, again: bool) -> str:
    """Return why a verdict on many steps does not apply to this one; empty if it does.

    ``is_allowed`` says that the verdict is safe for the step, or that the operator has passed --in-doubt.
    """
    # Three kinds of step need a person's look at each case:
    # - One that has ended, as by a cancellation, if the verdict is --again. It cannot be attempted again.
    # - One that has ended and is not in doubt. It is a failed compensation, or a step that could not be undone.
    # - An `at_most_once` step in doubt.
    if (hold.ended and (again or not hold.in_doubt)) or (hold.in_doubt and hold.at_most_once):
        return "each needs its own `raftoral resolve`"
    risk = "each may be done twice" if again else "each may have been done"
    return "" if is_allowed else f"{risk}; check their service, and add --in-doubt"


def _hold_line(hold: HoldView, left_out: str, *, is_safe: bool, again: bool) -> str:
    """Describe the held steps that are like this one, and what the verdict means for them."""
    line = f"steps of {hold.activity} after {hold.error}"
    if hold.in_doubt:
        line += ", in doubt"
    if left_out:
        return f"{line}: left out, since {left_out}"
    risk = "may be done twice unless its service uses the key" if again else "counts as not done"
    return line if is_safe else f"{line}: each {risk}"
