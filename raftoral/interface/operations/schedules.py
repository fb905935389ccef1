"""The operations on schedules.

Each class declares one API call: its route, the token permission (``scope``) that it needs, and its arguments as
fields. Its docstring is the call's description in OpenAPI. A client calls ``make_idempotent`` before sending, to fix
the values that a resent request must repeat.

A token may be limited to one schedule, and ``target`` is the field that names it.
"""

from collections.abc import Mapping
from datetime import UTC, datetime
from itertools import count
from typing import Annotated, Any, Final, Self, get_args

from raftoral.errors import Forbidden, UnknownSchedule
from raftoral.interface.operations import responses
from raftoral.interface.operations.arguments import (
    CalendarTime,
    Duration,
    Input,
    Labels,
    Name,
    NewId,
    RequestId,
    Time,
    Wire,
    arguments_of,
    list_of,
    one_of,
)
from raftoral.interface.operations.base import Need, Operation, Perform, Put
from raftoral.interface.operations.runs import Parameters, Reason
from raftoral.interface.operations.start_times import TimeLimit
from raftoral.interface.views import Overlap, ScheduleView
from raftoral.registry.positions import caller_parameters
from raftoral.replay.effects import Workflow
from raftoral.replay.effects.tasks import check_workflow, name_and_version
from raftoral.values import instant_of, millis_since_epoch

_SETTINGS: Final = (
    "input", "version", "zone", "overlap", "start", "end", "catch_up", "labels", "cancel_after"
)  # fmt: skip


class PutSchedule(Put[ScheduleView], route="PUT /v1/schedules/{id}", scope="operate", target="id"):
    """Create or change a schedule.

    Times and durations are strings; see `raftoral.Node.put_schedule`. `catch_up` is `7d` by default. Without a
    `version` each run takes the one on which new runs start. Each run gets the `labels` and the time limit
    `cancel_after`.

    The request is refused if it omits a setting that is not at its default; state it, or list it in `unset`. With
    `edit`, omitted settings stay, as does the time if `when` is empty. The change lasts until the application declares
    other settings than before.
    """

    # For these fields, `Put` tells an omitted one from one that is reset to its default. `unset` lists the latter.
    SETTINGS = _SETTINGS

    id: NewId
    workflow: Annotated[Name, Wire("name")]
    when: str
    input: Input = {}
    version: int | None = None
    zone: str = "UTC"
    overlap: Annotated[Overlap, one_of(*get_args(Overlap))] = "skip"
    start: CalendarTime | None = None
    end: Time | None = None
    catch_up: Duration | None = None
    labels: Labels = {}
    cancel_after: TimeLimit | None = None
    # The names of a positional input's items, if the caller has passed a function.
    parameters: Parameters = ""
    edit: bool = False
    unset: Annotated[list[str] | None, list_of(one_of(*_SETTINGS))] = None

    @classmethod
    def of(
        cls,
        id: str,
        workflow: str | Workflow[Any, Any],
        when: str,
        named: Mapping[str, Any],
        *,
        edit: bool = False,
    ) -> Self:
        """Return the operation for the arguments of `raftoral.Node.put_schedule`. ``named`` has the optional ones."""
        check_workflow(workflow)
        settings, given = {**named}, named.get("input")
        name, settings["version"] = name_and_version(workflow, named.get("version"))
        settings["input"] = arguments_of(given)
        if isinstance(workflow, Workflow):
            settings["parameters"] = caller_parameters(workflow, given)
        return cls(id, name, when, **settings, edit=edit, unset=[*named])

    # A schedule starts runs, so a token that is limited to this operation also needs the right to start the workflow.
    def further_needs(self) -> list[Need]:
        return [Need("operate", "start", self.workflow)]


class ShowSchedule(
    Operation[ScheduleView], route="GET /v1/schedules/{id}", scope="read", target="id"
):
    """Show a schedule."""

    id: NewId


class ListSchedules(
    Operation[list[ScheduleView]],
    route="GET /v1/schedules",
    scope="read",
    response=responses.Schedules,
):
    """List the schedules, sorted by id."""


class DropSchedule(
    Operation[None], route="DELETE /v1/schedules/{id}", scope="operate", target="id"
):
    """Delete a schedule; with `revision`, only if it still has that revision. Its runs continue."""

    id: NewId
    revision: int | None = None

    # Without a revision, a resent request could delete a schedule that was put in the meantime. None means that there
    # is nothing to send.
    async def make_idempotent(self, perform: Perform) -> Self | None:
        if self.revision is not None:
            return self
        try:
            return self.replace(revision=(await perform(ShowSchedule(self.id))).revision)
        except UnknownSchedule:
            return None
        except Forbidden:
            return self  # Without the scope `read`, the node picks the revision.


class PauseSchedule(
    Operation[None],
    route="POST /v1/schedules/{id}/pause",
    scope="operate",
    body="ReasonRequest",
    target="id",
):
    """Pause a schedule: it starts no runs."""

    id: NewId
    reason: Reason = ""
    request: RequestId = None
    by: str = ""  # Accepted as for a run, but a schedule does not record it.


class ResumeSchedule(
    Operation[None],
    route="POST /v1/schedules/{id}/resume",
    scope="operate",
    body="ResumeRequest",
    target="id",
):
    """Resume a paused schedule from the current time."""

    id: NewId
    request: RequestId = None
    by: str = ""


class TriggerTimes:
    """Gives triggers in the same millisecond distinct times, since one time starts only one run. Thread-safe."""

    def __init__(self) -> None:
        # The keys are (schedule, millisecond). The value shows which call of `take` has got that time.
        self._taken: dict[tuple[str, int], object] = {}

    def take(self, schedule: str, now: int) -> int:
        """Return the first millisecond from ``now`` on that no recent trigger of the schedule has got."""
        # Forget the times of more than a second ago. Another thread may do the same, hence the copy and the default.
        for other, taken_at in self._taken.copy():
            if taken_at < now - 1_000:
                self._taken.pop((other, taken_at), None)
        # `setdefault` is atomic, so only one thread finds its own mark under a key.
        own_mark = object()
        return next(
            at for at in count(now) if self._taken.setdefault((schedule, at), own_mark) is own_mark
        )


_CLIENT_TIMES: Final = TriggerTimes()


class TriggerSchedule(
    Operation[str],
    route="POST /v1/schedules/{id}/trigger",
    scope="operate",
    response=responses.StartedRuns,
    body="TriggerRequest",
    target="id",
):
    """Start a run of a schedule now. `at` is the time in the run's id; the same time starts only one run."""

    id: NewId
    at: CalendarTime | None = None

    def response_of(self, result: str) -> responses.StartedRuns:
        return responses.StartedRuns([result])

    # Choose the time here. If the node chose it, a resent request would start a second run.
    async def make_idempotent(self, perform: Perform) -> Self:
        now = millis_since_epoch(datetime.now(UTC))
        return self.replace(at=self.at or instant_of(_CLIENT_TIMES.take(self.id, now)))

    def result_of(self, response: responses.StartedRuns) -> str:
        return response.runs[0]


class BackfillSchedule(
    Operation[list[str]],
    route="POST /v1/schedules/{id}/backfill",
    scope="operate",
    response=responses.StartedRuns,
    body="BackfillRequest",
    target="id",
):
    """Start the runs that a schedule would have started from `start` to `end`, inclusive; at most 1,000."""

    id: NewId
    start: CalendarTime
    end: CalendarTime
