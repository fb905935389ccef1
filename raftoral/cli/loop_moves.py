"""Moves looping runs for `migrate --as-new` and `bulk migrate --as-new`."""

from __future__ import annotations

from collections import Counter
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
        self._version, self._dry_run = version, dry_run
        self._outcomes: dict[str, str] = {}

    def move(self, http: Client, run_id: str) -> None:
        """Move a run, or mark it. Raises `RunConflict` unless it is on the version afterwards."""
        from raftoral.cli import render
        from raftoral.errors import RunConflict, RunEnded

        self._outcomes[run_id] = "refused"
        try:
            view = http.migrate(run_id, self._version, as_new=True, dry_run=self._dry_run)
        except RunEnded:
            self._outcomes[run_id] = "ended"
            raise
        assert view is not None
        self._outcomes[run_id] = view.when
        ended = [
            *(f"child {each}" for each in view.children),
            *(f"callback {each}" for each in view.callbacks),
            *(f"open update {each}" for each in view.open_updates),
        ]
        if ended and self._dry_run:
            render.line(f"{run_id}: the move would end {', '.join(ended)}")
        if view.when == "next":
            verb = "would move" if self._dry_run else "moves"
            raise RunConflict(f"it {verb} at its next `HistoryIsLong`, since {view.reason}")

    def move_all(self, http: Client, name: str, ids: list[str]) -> bool:
        """Move the runs, and print the totals. Return whether none is left on its version."""
        from raftoral.cli import render
        from raftoral.cli.bulk import apply_to_each

        lines = apply_to_each(http, ids, self.move, f"migrating the runs of {name}")
        if lines and not self._dry_run:  # A busy run has finished its iteration meanwhile.
            left = [each for each in ids if self._outcomes[each] in ("next", "refused")]
            lines = apply_to_each(http, left, self.move, "checking the other runs again")
        for line in lines:
            render.line(line.splitlines()[0])
        counts, verb = Counter(self._outcomes.values()), "would move" if self._dry_run else "moved"
        print(
            f"{counts['now']:,} {verb} to {name}@{self._version}, {counts['next']:,} to move later, "
            f"{counts['refused']:,} refused"
            + f", {counts['ended']:,} ended"
            * bool(counts["ended"])
        )
        return not (counts["next"] or counts["refused"])
