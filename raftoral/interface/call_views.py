"""Views of the calls that `.rwf` workflows make of other workflows.

A *view* is a record that the API returns. Suppose that `order@3`, a workflow in our language `.rwf`, starts
`payment@1`. Then `payment@1` is still needed while `order@3` has runs or can get new ones. A `CallerView` says so. A
`CallWarningView` says that such a call does not fit its target. Its ``target`` is empty if it only reports that not all
calls could be checked.

A version's *share* is its percentage of the new runs. `Public` marks a field that a caller may see without the
permission to read values.
"""

from __future__ import annotations

from dataclasses import dataclass

from raftoral.interface.secrecy import Public  # noqa: TC001 - the marks are read at run time


@dataclass(frozen=True, slots=True)
class CallerView:
    """A `.rwf` version that may still start the versions in ``calls``, each of which is written ``NAME@VERSION``.

    It has a share, a schedule or live runs, or such a version starts it. ``live_runs`` is None if they are unknown.
    """

    name: Public[str]
    version: Public[int]
    live_runs: Public[int | None]
    calls: Public[list[str]]

    def __str__(self) -> str:
        noun = "live run" if self.live_runs == 1 else "live runs"
        runs = "" if self.live_runs is None else f" ({self.live_runs:,} {noun})"
        return f"{self.name}@{self.version}{runs}"


@dataclass(frozen=True, slots=True)
class CallWarningView:
    """Why a call of ``target`` (``NAME@VERSION``, or an activity) may fail. It is empty if some calls are unchecked.

    ``refuses`` is the caller, as ``NAME@VERSION``, if the difference forbids deploying that as new code.
    """

    target: Public[str]
    message: Public[str]
    refuses: Public[str] = ""
