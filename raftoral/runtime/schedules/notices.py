"""Words the warnings and refusals for a caller whose change of a schedule, or backfill, may not do what was meant.

A *put* creates or replaces a schedule, and services often repeat theirs at each start. Suppose that an operator has
added a time zone since. The same put then omits a setting that the schedule has, and the caller must learn what became
of it. A *backfill* starts the runs of past times. `raftoral.runtime.schedules.schedules` decides which text applies.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.advice.wording import plural
from raftoral.values import instant_of

if TYPE_CHECKING:
    from raftoral.interface.views import ScheduleView, SpecView

ONE_TIME: Final = "backfill each time that you need by itself, as both the start and the end"
"""The way around a refused backfill: a period of a single time is not checked for other runs."""

_STATED_DEFAULTS: Final = {"input": "{}", "zone": '"UTC"', "overlap": '"skip"', "labels": "{}"}
"""How a caller writes the default of each setting. For any other it is ``None``."""


def omission_refusal(schedule: str, omitted: list[str]) -> str:
    """Refuse a put that omits settings which the schedule has, since it may mean to keep or to remove them."""
    return (
        f"schedule {schedule} is unchanged: this put omits {', '.join(omitted)}, which the schedule has. State each "
        f"setting, or its default ({_defaults(omitted)}). With `edit=True`, omitted settings stay"
    )


def omission_warning(schedule: str, omitted: list[str]) -> str:
    """Say that a put has kept the settings that it omits, which an operator may have added."""
    return (
        f"schedule {schedule} keeps its {', '.join(omitted)}, which this put omits. State each setting; to remove "
        f"it, put its default ({_defaults(omitted)}) once with `edit=True`"
    )


def _defaults(omitted: list[str]) -> str:
    return ", ".join(f"{name}={_STATED_DEFAULTS.get(name)}" for name in omitted)


def kept_warning(view: ScheduleView) -> str:
    """Say that a put has only repeated an earlier one, and that other settings stay in force."""
    # The settings in force come from an operator (`edited`), or else from a declaration in the code.
    whose = (
        "an operator's edit" if view.edited else "the settings of its `Schedule` in the application"
    )
    return (
        f"schedule {view.id} keeps {whose}, since this put only repeats an earlier one. To apply it anyway, "
        "pass `edit=True`"
    )


def overdue_edit_warning(schedule: str, due: int) -> str:
    """Warn that an edit also applies to the times that are already due.

    After a restore from a backup, a cluster is *closed*: it fires nothing until an operator reopens it.
    """
    return (
        f"schedule {schedule} has been due since {_time_text(due)}, and the cluster is closed. At `raftoral reopen` "
        "it catches up from that time with its new settings. Start the runs that those leave out yourself"
    )


def _time_text(millis: int) -> str:
    return instant_of(millis).isoformat() if millis else "none"


def unfired_warning(schedule: str, due: int, now: int) -> str:
    """Say that a pause has discarded the time ``due``, which the schedule had not fired by ``now``."""
    return (
        f"schedule {schedule} was paused before it had fired its due times from {instant_of(due).isoformat()} "
        f"to {instant_of(now).isoformat()}, so they may have no run; backfill the times that you need"
    )


def unfired_refusal(schedule: str, due: int) -> str:
    """Say that an edit would discard the time ``due``."""
    return (
        f"schedule {schedule} is unchanged: it has not yet fired its time {instant_of(due).isoformat()}, which the "
        "edit would discard. Try again. If it cannot fire, pause it, edit it, resume it, and backfill its times"
    )


def empty_backfill_warning(schedule: str, spec: SpecView, start: int, end: int) -> str:
    """Say that a backfill's period has none of the schedule's times."""
    return (
        f"the backfill of schedule {schedule} has started nothing: {spec.when!r} ({spec.zone}) has no past time "
        f"from {instant_of(start).isoformat()} to {instant_of(end).isoformat()}"
    )


def earlier_calendar_refusal(schedule: str, spec: SpecView, run_ids: list[str]) -> str:
    """Refuse a backfill whose period already has runs at other times than the schedule's present ones.

    If a daily schedule was moved from 03:00 to 04:00, a backfill of last week would do each day's work again.
    """
    return (
        f"the backfill of schedule {schedule} would repeat work: it uses {spec.when!r} ({spec.zone}), but its period "
        f"already has {plural(len(run_ids), 'run')} of an earlier calendar or of a trigger, such as {min(run_ids)}. "
        f"Choose a period without such runs, or {ONE_TIME}"
    )
