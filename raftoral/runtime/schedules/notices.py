"""Words the warnings and refusals for a caller whose change of a schedule, or backfill, may not do what was meant."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.advice.wording import plural
from raftoral.interface.views import SpecView
from raftoral.values import format_span, instant_of, span_of
from raftoral.values.labels import encode_labels

if TYPE_CHECKING:
    from collections.abc import Iterator

CATCH_UP_MS: Final = 7 * 86_400_000
"""The default for how late a scheduled run may start."""

ONE_TIME: Final = "backfill each time that you need by itself, as both the start and the end"

_DEFAULTS: Final = SpecView(name="", when="", catch_up_ms=CATCH_UP_MS)


def reset_warnings(schedule: str, old: SpecView, new: SpecView) -> Iterator[str]:
    """Yield a warning that names each setting which ``new`` returns to its default, if there is one."""
    before = _settings(old)
    after = _settings(new)
    resets = [
        f"{name} (was {before[name]}, now {default})"
        for name, default in _settings(_DEFAULTS).items()
        if before[name] != after[name] == default
    ]
    if resets:
        yield (
            f"schedule {schedule}: a put replaces all settings, so these have returned to their defaults: "
            f"{', '.join(resets)}. To keep a setting, pass it in every put"
        )


def overdue_edit_warning(schedule: str, due: int) -> str:
    """Return the warning for an edit of a schedule that is due in a closed cluster."""
    return (
        f"schedule {schedule} has been due since {_time_text(due)}, and the cluster is closed. At `raftoral reopen` "
        "it catches up from that time with its new settings. Start the runs that those leave out yourself"
    )


def _settings(spec: SpecView) -> dict[str, str]:
    """Return the optional settings as text, by their arguments' names. The input is secret, so it is not quoted."""
    return {
        "input": "given" if spec.input else "empty",
        "zone": spec.zone,
        "version": str(spec.version or "that of new runs"),
        "overlap": spec.overlap,
        "start": _time_text(spec.start_at),
        "end": _time_text(spec.end_at),
        "catch_up": _span_text(spec.catch_up_ms),
        "labels": encode_labels(spec.labels) or "none",
        "cancel_after": _span_text(spec.cancel_after_ms),
    }


def _time_text(millis: int) -> str:
    return instant_of(millis).isoformat() if millis else "none"


def _span_text(millis: int) -> str:
    return format_span(span_of(millis)) if millis else "no limit"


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
    """Say that a backfill's period has runs at other times than the schedule's present ones."""
    return (
        f"the backfill of schedule {schedule} would repeat work: it uses {spec.when!r} ({spec.zone}), but its period "
        f"already has {plural(len(run_ids), 'run')} of an earlier calendar or of a trigger, such as {min(run_ids)}. "
        f"Choose a period without such runs, or {ONE_TIME}"
    )
