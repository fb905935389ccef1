"""Moves looping runs for `migrate --as-new` and `bulk migrate --as-new`.

A subscription has looped for a year on version 1, and its history does not replay on version 2. But its loop asks
`HistoryIsLong`, and continues as new if that is true. So a node can move it by returning true once: the new history
starts on version 2. The node does that ``now``, or else *marks* the run, which then moves at its ``next`` such call.

Continuing as new ends the run's children, callbacks and open updates, so a dry run lists those.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

if TYPE_CHECKING:
    from raftoral.client.clients import Client

AsNew = Annotated[
    bool,
    typer.Option(
        "--as-new", help="Let looping runs continue as new, so that no history must replay."
    ),
]


class LoopMoves:
    """The moves of one command. Its methods may be called from several threads."""

    def __init__(self, version: int, *, dry_run: bool) -> None:
        self.version, self.dry_run = version, dry_run
        self.outcomes: dict[str, str] = {}
        """For each run: ``now``, ``next``, ``refused`` or ``ended``."""

    def move(self, http: Client, run_id: str) -> None:
        """Move a run, or mark it. Raises `RunConflict` if it is refused, or only marked."""
        from raftoral.cli.shared import render
        from raftoral.errors import RunConflict, RunEnded

        # Assume a refusal, so that this is the outcome if `migrate` raises anything but `RunEnded`.
        self.outcomes[run_id] = "refused"
        try:
            view = http.migrate(run_id, self.version, as_new=True, dry_run=self.dry_run)
        except RunEnded:
            self.outcomes[run_id] = "ended"
            raise
        assert view is not None
        # `when` is "now" or "next". For "next", `view.reason` says why the run cannot move now.
        self.outcomes[run_id] = view.when
        ended = [
            *(f"child {each}" for each in view.children),
            *(f"callback {each}" for each in view.callbacks),
            *(f"open update {each}" for each in view.open_updates),
        ]
        if ended and self.dry_run:
            condition = ", only if still open after this iteration" if view.when == "next" else ""
            render.line(f"{run_id}: the move would end {', '.join(ended)}{condition}")
        later = f"at its next `HistoryIsLong`, since {view.reason}"
        if view.when == "next" and self.dry_run:
            render.line(f"{run_id}: it would move {later}")
        elif view.when == "next":
            # The run is marked, but has not moved yet. Raising makes the command list it.
            raise RunConflict(f"it moves {later}")
