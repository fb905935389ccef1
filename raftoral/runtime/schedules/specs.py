"""The settings of a schedule, as callers state them and as its Raft group stores them.

There are two ways to state them: a *put*, which is a call such as ``node.put_schedule(...)``, or a `Schedule` object in
the application's code. Both become a `SpecView` (`spec_of`), and that becomes the stored `Spec` (`stored_form`).

A put may omit settings that the schedule already has, such as a zone that an operator has added. `in_use` finds those,
and `merged` keeps them.
"""

from __future__ import annotations

import sys
from dataclasses import replace
from functools import partial
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final

from raftoral.advice.time_zones import DEFAULT_ZONE, zone_advice
from raftoral.advice.usage import explains_arguments
from raftoral.codec import exact_digest, normalize_packed, pack_record, pack_value, unpack
from raftoral.errors import InvalidInput, UsageError
from raftoral.ids import Millis
from raftoral.interface.operations.arguments import check_argument
from raftoral.interface.operations.schedules import PutSchedule
from raftoral.interface.operations.start_times import StartTimes
from raftoral.interface.views import SpecView
from raftoral.machines.schedules.schedules import LATE_MS, Spec, check_id
from raftoral.registry.positions import bind_to_function
from raftoral.registry.python import caller_input, screen_input
from raftoral.registry.schedules import DeclaredSchedule
from raftoral.registry.screening import Screening
from raftoral.replay import topic_ids
from raftoral.replay.bytecode.discarded import is_bare_statement
from raftoral.replay.effects import Workflow, as_span
from raftoral.replay.rules import CURRENT
from raftoral.runtime.schedules.calendars import Calendar
from raftoral.system.loggers import OwnLogger
from raftoral.values import millis_of, millis_since_epoch
from raftoral.values.labels import encode_labels

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping
    from datetime import datetime

    from raftoral.interface.views import Overlap
    from raftoral.replay.effects import Span

CATCH_UP_MS: Final = 7 * 86_400_000
"""The default for how late a scheduled run may start."""

_DEFAULTS: Final = SpecView(name="", when="", catch_up_ms=CATCH_UP_MS)

_FIELDS: Final = {
    "input": "input",
    "version": "version",
    "zone": "zone",
    "overlap": "overlap",
    "start": "start_at",
    "end": "end_at",
    "catch_up": "catch_up_ms",
    "labels": "labels",
    "cancel_after": "cancel_after_ms",
}
"""The field of `SpecView` for each optional argument of a put."""


def spec_of(op: PutSchedule) -> SpecView:
    """Return the settings of a put, with defaults for those that it omits. Raises `InvalidInput` for its calendar."""
    # `Calendar(when, zone)` checks both arguments. Check each beside a valid other one, so that the error names it.
    check_argument("zone", partial(Calendar, "@daily"), op.zone)
    check_argument("when", Calendar, op.when or "@daily")  # An edit may leave it empty.
    catch_up_ms = CATCH_UP_MS if op.catch_up is None else millis_of(as_span(op.catch_up))
    # `cancel_after` is the time limit of each run. A plain start has the same option, so let its `StartTimes` check the
    # limit and convert it to milliseconds.
    times = StartTimes.of(delay=None, start_at=None, cancel_after=op.cancel_after)
    return SpecView(
        name=op.workflow,
        when=op.when,
        input=op.input,
        version=op.version or 0,
        zone=op.zone,
        overlap=op.overlap,
        labels=op.labels,
        parameters=op.parameters,
        cancel_after_ms=times.cancel_after,
        start_at=millis_since_epoch(op.start) if op.start else 0,
        end_at=millis_since_epoch(op.end) if op.end else 0,
        # ``catch_up`` is how late a run may start. Zero cannot be stored as it is: even a punctual run is slightly
        # late, and a stored 0 means no limit. So it becomes the delay up to which a run counts as punctual.
        catch_up_ms=catch_up_ms or LATE_MS,
    )


def stored_form(spec: SpecView, data: bytes, parameters: str) -> Spec:
    """Return settings as their group stores them.

    ``data`` is the serialized input. If that is a list of arguments, ``parameters`` has their names.
    """
    return Spec(
        spec.name,
        spec.version,
        data,
        spec.when,
        spec.zone,
        spec.overlap,
        Millis(spec.start_at),
        Millis(spec.end_at),
        spec.catch_up_ms,
        encode_labels(spec.labels),
        spec.cancel_after_ms,
        parameters,
    )


def input_digest(data: bytes) -> str:
    """Return the `Spec.input_digest` of a packed input, before encryption.

    The order of a map is left out. It may differ at each start of the same code, which must not end an operator's edit.
    """
    # The group compares two inputs in their *normalized* form, which lacks classes and time zones. So it would miss a
    # change from 09:00 UTC to the same instant in Paris. This digest of the exact input shows such a change. It is
    # empty if normalizing drops nothing.
    exact, normalized = (
        exact_digest(unpack(each), ordered=False) for each in (data, normalize_packed(data))
    )
    return "" if exact == normalized else exact


def in_use(spec: SpecView, arguments: Collection[str]) -> list[str]:
    """Return those of a put's optional ``arguments`` whose settings in ``spec`` are not at their defaults."""
    values = {name: (getattr(spec, key), getattr(_DEFAULTS, key)) for name, key in _FIELDS.items()}
    # Any empty input counts as the default.
    values["input"] = (spec.input or {}, {})
    return [
        name for name, (value, default) in values.items() if name in arguments and value != default
    ]


def merged(new: SpecView, old: SpecView, omitted: Collection[str]) -> SpecView:
    """Return the settings ``new``, with the ``old`` ones for the arguments that their put has ``omitted``."""
    kept = {_FIELDS[name]: getattr(old, _FIELDS[name]) for name in omitted}
    # `parameters` names the items of an input that is a list, so it stays with that input.
    if "input" in omitted:
        kept["parameters"] = old.parameters
    return replace(new, **kept)


class Schedule(DeclaredSchedule):
    """A schedule that is part of the code: ``NIGHTLY = Schedule("nightly", report, ["sales"], when="0 3 * * *")``.

    `Registry.of` finds it. The cluster adds, changes and removes the schedule with the release that does so, once most
    of the nodes that have its workflow run that release. A pause survives every release, and an operator's edit lasts
    until this declaration changes.

    The arguments are those of `Node.put_schedule`, and an omitted one has its default. Raises `InvalidInput` for a
    wrong expression or zone. The registry checks the input.
    """

    @explains_arguments(
        '`when` takes a cron expression such as "0 3 * * *", or an interval such as "every 10m".'
    )
    def __init__(
        self,
        id: str,
        workflow: str | Workflow[Any, Any],
        input: Any = None,
        *,
        when: str,
        zone: str = DEFAULT_ZONE,
        version: int | None = None,
        overlap: Overlap = "skip",
        start: datetime | None = None,
        end: datetime | None = None,
        catch_up: Span | None = None,
        labels: Mapping[str, str] | None = None,
        cancel_after: Span | None = None,
    ) -> None:
        options = {
            "input": input,
            # `DEFAULT_ZONE` is a special "UTC", by which `zone_advice` can tell that no zone was stated.
            "zone": str(zone) if zone is DEFAULT_ZONE else zone,
            "version": version,
            "overlap": overlap,
            "start": start,
            "end": end,
            "catch_up": catch_up,
            "labels": labels,
            "cancel_after": cancel_after,
        }
        try:
            # Check the arguments as those of a put, and refuse the ids and names that Raftoral uses for runs of its
            # own.
            op = PutSchedule.of(id, workflow, when, options)
            check_id(op.id)
            topic_ids.check_not_reserved(op.id, op.workflow)
            self.spec = spec = spec_of(op)
            # Refuse times that differ from what they appear to say, such as an interval whose unit may mean minutes or
            # months.
            Calendar(spec.when, spec.zone).check_new()
            # An `end_at` of 0 means no end.
            if 0 < spec.end_at < spec.start_at:
                raise InvalidInput("its `start` is after its `end`, so it would never fire")
        except UsageError as error:
            raise InvalidInput(f"schedule {id!s:.200}: {error}") from None
        # A `Schedule(...)` whose result is discarded could never be found. Frame 2 is the caller, since frame 1 is the
        # wrapper of `explains_arguments`.
        if is_bare_statement(sys._getframe(2)):  # noqa: SLF001
            raise UsageError(
                f"schedule {op.id} would never fire, since `Registry.of` finds only those in variables; "
                "write `schedule = Schedule(...)`"
            )
        # A Django project with another time zone probably does not mean UTC.
        if advice := zone_advice(when, zone):
            OwnLogger("raftoral.django").warning("schedule %s: %s", id, advice)
        self.id, self.name, self.version = op.id, spec.name, spec.version
        self.workflow = workflow if isinstance(workflow, Workflow) else None
        # The nodes compare their declarations by this digest, so it must be the same in every process. Hence the input
        # and the labels go into it in a canonical form. The order of a map that is built from a set varies.
        settings = spec.plain() | {
            "input": exact_digest(unpack(pack_value(spec.input)), ordered=False),
            "labels": encode_labels(spec.labels),
        }
        self.digest = sha256(pack_record([*settings.values(), spec.parameters])).hexdigest()[:32]

    def check_input(self, workflow: Workflow[Any, Any]) -> None:
        """Raise `InvalidInput` unless a version of its workflow accepts its input."""
        given: object = self.spec.input
        try:
            # The input is a list of arguments with their names. Match those to the parameters of this version.
            if self.spec.parameters:
                given = bind_to_function(given, self.spec.parameters, workflow)
            stored = caller_input(workflow, given)
            # `stored` is the input as a run would store it. Validate it as this release (`CURRENT`) does for a start,
            # and also refuse any field that the workflow's types do not have.
            screen_input(workflow, given, stored, CURRENT, Screening(rejects_unknown=True))
        except InvalidInput as error:
            raise InvalidInput(f"schedule {self.id}: {error}") from None

    def __repr__(self) -> str:
        return f"Schedule({self.id!r}, {self.name!r}, when={self.spec.when!r})"
