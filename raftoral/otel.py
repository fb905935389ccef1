"""OpenTelemetry tracing: a run and its children form a trace, and steps and attempts are spans.

Needs the extra ``otel``. All ids are derived from the cluster's id, the run's id and the step's path. Any node can
therefore write a span without coordination, and an activity's own spans can refer to their parent before it is written.

A run's spans are written from its committed history when it ends, so another member writes them if the owner is
killed. These spans bypass the SDK's tracer, so this module applies its settings itself: ``OTEL_SDK_DISABLED``,
the sampler and the span limits.

A step's *path* is its unique name in its run, such as ``pay`` or ``both[0]/pay``. A run has one history for each
*generation*; it starts the next when it continues as new or is retried. A *group* is a step with concurrent branches,
such as ``both``. A *stored failure* is the list ``[name, message, details]``.
"""

from __future__ import annotations

import threading
import time
from bisect import bisect_left
from contextlib import contextmanager
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, cast

from raftoral.errors import UsageError, WorkflowFailed
from raftoral.registry.interceptors import BufferingInterceptor, cluster_id
from raftoral.replay import child_ids
from raftoral.replay import history as h
from raftoral.replay.activity.questions import is_wait
from raftoral.replay.display.describe import describe_call
from raftoral.replay.effects.sagas import OUTCOME, UNDO
from raftoral.replay.errors.failures import as_error

try:
    from opentelemetry import propagate, trace
    from opentelemetry.attributes import BoundedAttributes
    from opentelemetry.context import Context
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import Event, ReadableSpan, SpanLimits, TracerProvider
    from opentelemetry.sdk.trace.sampling import Decision
    from opentelemetry.sdk.util.instrumentation import InstrumentationScope
except ImportError:
    raise UsageError("tracing needs OpenTelemetry: pip install 'raftoral[otel]'") from None

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from opentelemetry.sdk.trace import SpanProcessor

    from raftoral.interface.views import HistoryView
    from raftoral.registry.interceptors import Attempting, Sending

_SCOPE: Final = InstrumentationScope("raftoral")
_NANOS_PER_MILLI: Final = 1_000_000
ATTEMPTS_MAX: Final = 1_000
"""A step may be attempted without end, and its history omits most of the failures. Such attempts get spans only if
their number is below this."""
UNFINISHED_RUNS_MAX: Final = 10_000
"""For how many runs `Tracing` remembers the attempts that have not returned."""
FLUSH_EVERY: Final = 512
"""After how many spans `Tracing` waits for their export. `BatchSpanProcessor` drops those beyond 2,048 by default."""

_Unfinished: TypeAlias = "dict[str, tuple[Attempting, int]]"
"""By step, its latest attempt if that has not returned, and the attempt's start time."""

_STILL_OPEN: Final = (h.AttemptState, h.Remembered, h.CallbackOpened, h.BranchesOpened)
"""The events after which a step is still open."""


class _Step(NamedTuple):
    """What a history records of one step."""

    group: str
    """The path of the `Parallel`, `Race` or `ForEach` in one of whose branches it is; empty if there is none."""
    start: int
    events: list[tuple[int, Any]]
    """Its events, each after the time at which it was committed."""


class Tracing(BufferingInterceptor):
    """An interceptor that exports runs as traces. A node flushes the processor when it stops.

    Example: ``Registry.of(..., interceptors=[Tracing(BatchSpanProcessor(OTLPSpanExporter()))])``
    """

    def __init__(self, processor: SpanProcessor, resource: Resource | None = None) -> None:
        self._processor, self._resource = processor, resource or Resource.create()
        provider = TracerProvider(resource=self._resource, shutdown_on_exit=False)
        provider.add_span_processor(processor)
        self._tracer = provider.get_tracer(_SCOPE.name)
        self._disabled = isinstance(self._tracer, trace.NoOpTracer)
        self._sampler, self._limits = provider.sampler, SpanLimits()
        self._unfinished: dict[tuple[str, str, int], _Unfinished] = {}
        """The attempts in flight, by cluster, run and generation.

        If the run is terminated, its history lacks them, so `ended` takes them from here.
        """
        self._lock = threading.Lock()
        self._unflushed = 0
        self._writing = threading.Lock()
        """Held while a span is handed over or flushed, so that no other call fills the queue meanwhile."""

    def _apply_sampler(self, ids: trace.SpanContext) -> trace.SpanContext:
        """Return ``ids`` with the sampler's decision, which depends only on the trace id, so all nodes agree."""
        result = self._sampler.should_sample(Context(), ids.trace_id, _SCOPE.name)
        if result.decision is Decision.RECORD_AND_SAMPLE:
            return ids
        return trace.SpanContext(ids.trace_id, ids.span_id, ids.is_remote)

    @contextmanager
    def send(self, message: Sending) -> Iterator[None]:
        """Link the caller's trace and the run's trace in both directions.

        A PRODUCER span in the caller's trace covers the request; a CONSUMER span in the run's trace links back.
        """
        context = propagate.extract(message.headers) if message.headers else None
        # A caller without a trace has nothing to link.
        if self._disabled or not trace.get_current_span(context).get_span_context().is_valid:
            yield
            return
        name = f"{message.kind} {message.name}"
        with self._tracer.start_as_current_span(
            name,
            context,
            trace.SpanKind.PRODUCER,
            record_exception=False,
            set_status_on_exception=False,
        ) as sent:
            try:
                yield
            except Exception as error:
                # Only the name: the message may quote the values of an encrypted run.
                kind = error.name if isinstance(error, WorkflowFailed) else type(error).__name__
                sent.set_status(trace.StatusCode.ERROR, kind)
                sent.add_event("exception", {"exception.type": kind})
                raise
            finally:
                # The run's span id depends on the cluster's id. A node that is started by this very request knows that
                # id only afterwards, so the link is added last.
                run = self._apply_sampler(context_of(message.run, is_remote=True))
                sent.add_link(run)
        in_run = trace.set_span_in_context(trace.NonRecordingSpan(run))
        self._tracer.start_span(
            name, in_run, trace.SpanKind.CONSUMER, links=[trace.Link(sent.get_span_context())]
        ).end()

    @contextmanager
    def activity(self, attempt: Attempting) -> Iterator[None]:
        """Make the attempt the parent of the spans that the activity writes."""
        if self._disabled:
            yield
            return
        ids = context_of(attempt.run, attempt.generation, attempt.step, attempt.attempt)
        # `cluster_id` is a context variable that holds a function, which returns the id of the node's cluster.
        key = cluster_id.get()(), attempt.run, attempt.generation
        entry = attempt, time.time_ns() // _NANOS_PER_MILLI
        with self._lock:
            steps = self._unfinished.setdefault(key, {})
            steps[attempt.step] = entry
            if len(self._unfinished) > UNFINISHED_RUNS_MAX:
                # Forget the oldest run, whose end this node may never see.
                del self._unfinished[next(iter(self._unfinished))]
        with trace.use_span(trace.NonRecordingSpan(self._apply_sampler(ids))):
            yield
        # The attempt has returned, so forget it. But meanwhile a later attempt may have replaced its entry, or `steps`
        # may have been removed from `_unfinished`. So delete only what is still this attempt's own.
        with self._lock:
            if steps.get(attempt.step) is entry:
                del steps[attempt.step]
            if not steps and self._unfinished.get(key) is steps:
                del self._unfinished[key]

    def ended(self, history: HistoryView) -> None:
        """Write the spans of the run, its steps and their attempts."""
        started: Any = h.decode(history.events[0])
        key = cluster_id.get()(), history.run_id, started.generation
        with self._lock:
            unfinished = dict(self._unfinished.pop(key, {}))
        if (
            self._disabled
            or not self._apply_sampler(context_of(history.run_id)).trace_flags.sampled
        ):
            return
        for span in _Spans(history, self._resource, self._limits).all(unfinished):
            with self._writing:
                self._processor.on_end(span)
                self._unflushed += 1
                if self._unflushed >= FLUSH_EVERY:
                    self.flush()

    def flush(self) -> None:
        """Wait until the processor has exported the spans that it has."""
        self._unflushed = 0
        self._processor.force_flush()


def context_of(
    run: str, generation: int = 0, step: str = "", attempt: int = 0, *, is_remote: bool = False
) -> trace.SpanContext:
    """Return the span context of a run, step or attempt, in the cluster for which the current hook runs.

    A child's run id starts with that of its root, so they share a trace id.
    """
    cluster, root = cluster_id.get()(), run.partition("/")[0]
    trace_id = blake2b(f"{cluster}\0{root}".encode(), digest_size=16).digest()
    span = f"{cluster}\0{run}\0{generation}\0{step}\0{attempt}"
    span_id = blake2b(span.encode(), digest_size=8).digest()
    sampled = trace.TraceFlags(trace.TraceFlags.SAMPLED)
    return trace.SpanContext(
        int.from_bytes(trace_id), int.from_bytes(span_id), is_remote, trace_flags=sampled
    )


def _innermost_group(path: str, groups: Iterable[str]) -> str:
    """Return the longest of ``groups`` that a path is inside, as ``both[0]/pay`` is in ``both``; empty if none."""
    around = (group for group in groups if path.startswith((f"{group}/", f"{group}[")))
    return max(around, key=len, default="")


def _branch_key(path: str, group: str) -> str:
    """Return a key that the steps of one branch share; empty outside any group.

    For example, ``both[0]/pay`` and ``both[0]/ship`` have one key, and ``both[1]/pay`` has another.
    """
    if not group:
        return ""
    branch, _, _ = path[len(group) + 1 :].partition("/")
    return group + branch


def _last_round(start: int, events: list[tuple[int, Any]]) -> tuple[int, list[tuple[int, Any]]]:
    """Return a step's start time and events, counted from the last time that it was reopened.

    A retry of the run reopens a failed compensation, whose attempts then count from 1 again. The spans of the two
    rounds would have the same ids, so only the last round gets any.
    """
    ends = [n for n, (_, each) in enumerate(events[:-1]) if isinstance(each, h.ActivityEnded)]
    if not ends:
        return start, events
    ended_at, _ = events[ends[-1]]
    return ended_at, events[ends[-1] + 1 :]


def _unrecorded_failure(attempt: int) -> list[Any]:
    """Return the failure to show for an attempt that has left no event.

    A history records each failure up to attempt number `FAILURES_MAX`, so such an attempt was interrupted. The failure
    of a later one may just have been left out.
    """
    kind = "Interrupted" if attempt <= h.FAILURES_MAX else "NotRecorded"
    return [kind, "the history does not record how this attempt ended", {}]


class _Spans:
    """Builds the spans of one history. They contain names, times and errors, but no values."""

    def __init__(self, history: HistoryView, resource: Resource, limits: SpanLimits) -> None:
        self._history, self._resource, self._limits = history, resource, limits
        self._events: list[tuple[int, Any]] = [
            *zip(history.times, map(h.decode, history.events), strict=True)
        ]
        _, first_event = self._events[0]
        self._started: h.RunStarted = first_event
        # A *fork* is a new run that begins with a copy of another run's events. So it starts later than the first of
        # them, and its first generation may have a higher number than 0.
        is_fork = self._started.at > history.times[0]
        self._is_first = is_fork or not self._started.generation
        """Whether no generation of this run precedes this one."""
        self._attempts_of = {
            event.path: event.attempts
            for _, event in self._events
            if isinstance(event, h.ActivityEnded)
        }
        """The number of attempts of each step that has ended, by path."""

    def _id(self, step: str = "", attempt: int = 0) -> trace.SpanContext:
        """Return the span context of this run, or of one of its steps or attempts."""
        # A caller or a later generation computes the id of a run's first span with generation 0. A fork's first history
        # may have a higher number, so its run span must use 0 too.
        generation = 0 if self._is_first and not step else self._started.generation
        return context_of(self._history.run_id, generation, step, attempt)

    def _attempted_step(self, path: str) -> tuple[str, int]:
        """Return the step that the attempts at ``path`` belong to, and how many it had before.

        If the outcome of the step ``pay`` is unknown, a saga finds it out by repeating the step under the path
        ``undo/pay#outcome``. Those attempts continue the numbers of the original step.
        """
        if not path.endswith(OUTCOME):
            return path, 0
        step = path.removeprefix(UNDO).removesuffix(OUTCOME)
        return step, self._attempts_of.get(step, 0)

    def all(self, unfinished: _Unfinished) -> Iterator[ReadableSpan]:
        """Yield the span of the run, then that of each step followed by those of its attempts."""
        start, _ = self._events[0]
        end, last = self._events[-1]
        failure = (
            last.value if isinstance(last, h.RunEnded) and last.status != "completed" else None
        )
        # The run's own span has no step and no attempt number.
        yield self._span(self._history.name, "", 0, self._parent_span(), start, end, failure)
        steps = self._steps()
        cancellations = [at for at, event in self._events if isinstance(event, h.CancelRequested)]
        for path, (group, start, events) in steps.items():
            end, last = events[-1]
            if isinstance(last, _STILL_OPEN):
                end = self._end_of_open_step(end, steps[group] if group else None, cancellations)
            # An event with `ok=False` has the failure as its `value`, or, for an update, as its `answer`.
            failure = None if getattr(last, "ok", True) else getattr(last, "answer", last.value)
            yield self._span(path.rpartition("/")[2], path, 0, self._id(group), start, end, failure)
            yield from self._attempts(path, start, events)
        yield from self._cut_off(unfinished, steps)

    def _end_of_open_step(self, last_at: int, group: _Step | None, cancellations: list[int]) -> int:
        """Return when a step ended that has no event for its end, and whose last event was at ``last_at``.

        Suppose that ``pay`` waits for a retry while another branch wins its `Race`. It then ends when that ``group`` is
        closed. Otherwise it lasts until the run ends. A cancellation of the run may end it before either.
        """
        end, _ = self._events[-1]
        if group is not None:
            at, last_of_group = group.events[-1]
            if isinstance(last_of_group, h.BranchesClosed):
                end = at
        later_cancellations = cancellations[bisect_left(cancellations, last_at) :]
        return min([end, *later_cancellations[:1]])

    def _cut_off(self, unfinished: _Unfinished, steps: dict[str, _Step]) -> Iterator[ReadableSpan]:
        """Yield the spans of the attempts that the run's end left without an event, and of their steps if missing."""
        end, _ = self._events[-1]
        failure = ["Interrupted", "the run ended before the outcome was recorded", {}]
        for step, (attempt, start) in unfinished.items():
            # An attempt of a step that has ended may be a saga's check of its outcome (see `_attempted_step`). If
            # ``pay`` ended after 3 attempts, attempt 4 is number 1 at the path ``undo/pay#outcome``.
            path = f"{UNDO}{step}{OUTCOME}" if step in self._attempts_of else step
            number = attempt.attempt - self._attempts_of.get(step, 0)
            events = steps[path].events if path in steps else []
            # Skip the attempt if the history has its outcome: it was one of the original step's attempts, or ``path``
            # has ended, or this attempt or a later one has failed.
            is_of_ended_step = number < 1 or path in self._attempts_of
            if is_of_ended_step or any(
                isinstance(event, h.AttemptFailed) and event.attempt >= number
                for _, event in events
            ):
                continue
            # The history does not mention the step at all, so the step's own span is missing too.
            if not events:
                parent = self._id(_innermost_group(path, steps))
                yield self._span(path.rpartition("/")[2], path, 0, parent, start, end, failure)
            yield self._span(
                attempt.activity, step, attempt.attempt, self._id(path), start, end, failure
            )

    def _parent_span(self) -> trace.SpanContext | None:
        """Return the parent span: this run's first generation, or else the step that started the run.

        It is remote, since it is written from another history, which another node may own.
        """
        run, parent = self._history.run_id, self._started.parent
        if not self._is_first:
            return context_of(run, is_remote=True)
        # An overlong child id is shortened to `ROOT/GENERATION/~DIGEST`, which does not name the step. So hang it under
        # its parent's run span. The ids of its own children have more slashes, and do name their steps.
        if run.count("/") == 2 and child_ids.is_shortened(run):
            return context_of(parent, is_remote=True)
        # A child's id is `PARENT/GENERATION/STEP`. Any other run has no parent span.
        generation, _, step = run.removeprefix(f"{parent}/").partition("/")
        if not (step and generation.isdecimal()):
            return None
        return context_of(parent, int(generation), step, is_remote=True)

    def _steps(self) -> dict[str, _Step]:
        """Return, by path, each step's enclosing group of branches, start time and timestamped events.

        A step starts at the previous event of its branch, or else when its group was opened.
        """
        steps: dict[str, _Step] = {}
        run_start, _ = self._events[0]
        # The time of the latest event of each branch, where "" is the run's top level.
        latest_at = {"": run_start}
        # The groups that are open, and since when.
        opened_at: dict[str, int] = {}
        for at, event in self._events:
            if path := getattr(event, "path", ""):
                group = _innermost_group(path, opened_at)
                branch = _branch_key(path, group)
                # Some events with a path, such as log lines, get no span. They still move their branch's time on.
                if not isinstance(event, h.WithoutSpan):
                    start = latest_at.get(branch) or opened_at[group]
                    steps.setdefault(path, _Step(group, start, [])).events.append((at, event))
                latest_at[branch] = at
                if isinstance(event, h.BranchesOpened):
                    opened_at[path] = at
                elif isinstance(event, h.BranchesClosed):
                    opened_at.pop(path, None)
        return steps

    def _attempts(
        self, path: str, start: int, events: list[tuple[int, Any]]
    ) -> Iterator[ReadableSpan]:
        """Yield a span for each attempt of a step, including attempts that left no event."""
        start, events = _last_round(start, events)
        _, last = events[-1]
        last_number = 0
        step, before = self._attempted_step(path)
        # An attempt's span is named after the activity, such as `charge` of the call `charge(42)`. Only the event that
        # ends the step is used for that.
        name = (
            describe_call(last.call).partition("(")[0]
            if isinstance(last, h.ActivityEnded)
            else "attempt"
        )
        for at, event in events:
            if isinstance(event, h.AttemptFailed):
                number, failure = event.attempt, event.error
            elif isinstance(event, h.ActivityEnded):
                # An AI agent's attempt that ends to wait for a person is stored as a failure, but is none.
                has_failed = not (event.ok or is_wait(event.value))
                number, failure = event.attempts, cast("Any", event.value if has_failed else None)
            else:
                # After an operator's decision, the next attempt starts then.
                start = at if isinstance(event, h.StepResolved) else start
                continue
            # If the events go from attempt 2 to attempt 5, attempts 3 and 4 get spans too.
            for lost in range(last_number + 1, min(number, ATTEMPTS_MAX)):
                unknown = _unrecorded_failure(lost)
                yield self._span(name, step, before + lost, self._id(path), start, at, unknown)
            # Two events may carry the same attempt number. That attempt gets one span.
            if number != last_number:
                yield self._span(name, step, before + number, self._id(path), start, at, failure)
            last_number = number
            # The next attempt starts when its backoff ends, unless the step is *held*: it then waits for an operator.
            start = at if getattr(event, "held", "") else getattr(event, "next_at", at)

    def _span(
        self,
        name: str,
        step: str,
        attempt: int,
        parent: trace.SpanContext | None,
        start: int,
        end: int,
        failure: Any,
    ) -> ReadableSpan:
        """Build a finished span. Times are in milliseconds; ``failure`` is a stored failure, or None."""
        run, limits = self._history, self._limits
        fields: dict[str, str | int] = {
            "run": run.run_id, "workflow": run.name, "version": run.version, "step": step, "attempt": attempt,
        }  # fmt: skip
        status, events = trace.Status(), []
        if failure is not None:
            # `stored` is set for an encrypted run, whose messages must not be exported.
            error = as_error([failure[0], "encrypted", {}] if run.stored else failure)
            status = trace.Status(trace.StatusCode.ERROR, str(error))
            details = {
                "exception.type": error.name,
                "exception.message": error.message,
                "exception.stacktrace": error.traceback or error.where,
            }
            bounded = BoundedAttributes(
                limits.max_event_attributes, details, max_value_len=limits.max_attribute_length
            )
            events.append(Event("exception", bounded, end * _NANOS_PER_MILLI))
        attributes = {f"raftoral.{key}": value for key, value in fields.items() if value}
        return ReadableSpan(
            name,
            self._id(step, attempt),
            parent,
            self._resource,
            BoundedAttributes(
                limits.max_span_attributes,
                attributes,
                max_value_len=limits.max_span_attribute_length,
            ),
            events[: limits.max_events],
            status=status,
            start_time=min(start, end) * _NANOS_PER_MILLI,
            end_time=end * _NANOS_PER_MILLI,
            instrumentation_scope=_SCOPE,
        )
