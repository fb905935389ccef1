"""OpenTelemetry tracing: a run and its children form a trace, and steps and attempts are spans.

Needs the extra ``otel``. All ids are derived from the run's id and the step's path. Any node can therefore write
a span without coordination, and an activity's own spans can refer to their parent before it is written.

A run's spans are written from its committed history when it ends, so another member writes them if the owner is
killed. These spans bypass the SDK's tracer, so this module applies its settings itself: ``OTEL_SDK_DISABLED``,
the sampler and the span limits.
"""

from __future__ import annotations

from contextlib import contextmanager, nullcontext
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import UsageError, WorkflowFailed
from raftoral.registry.interceptors import Interceptor
from raftoral.replay import history as h
from raftoral.replay.describe import describe_call
from raftoral.replay.failures import as_error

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
    from collections.abc import Iterator
    from contextlib import AbstractContextManager

    from opentelemetry.sdk.trace import SpanProcessor

    from raftoral.registry.interceptors import Attempting, Sending
    from raftoral.runtime.views import HistoryView

_SCOPE: Final = InstrumentationScope("raftoral")
_NANOS_PER_MILLI: Final = 1_000_000
ATTEMPTS_MAX: Final = 1_000


class Tracing(Interceptor):
    """An interceptor that exports runs as traces. The caller must shut down the processor.

    Example: ``Registry(interceptors=[Tracing(BatchSpanProcessor(OTLPSpanExporter()))])``
    """

    def __init__(self, processor: SpanProcessor, resource: Resource | None = None) -> None:
        self._processor, self._resource = processor, resource or Resource.create()
        provider = TracerProvider(resource=self._resource, shutdown_on_exit=False)
        provider.add_span_processor(processor)
        self._tracer = provider.get_tracer(_SCOPE.name)
        self._disabled = isinstance(self._tracer, trace.NoOpTracer)
        self._sampler, self._limits = provider.sampler, SpanLimits()

    def _apply_sampler(self, ids: trace.SpanContext) -> trace.SpanContext:
        """Return ``ids`` with the sampler's decision, which depends only on the trace id, so all nodes agree."""
        result = self._sampler.should_sample(Context(), ids.trace_id, _SCOPE.name)
        if result.decision is Decision.RECORD_AND_SAMPLE:
            return ids
        return trace.SpanContext(ids.trace_id, ids.span_id, is_remote=True)

    @contextmanager
    def send(self, message: Sending) -> Iterator[None]:
        """Link the caller's trace and the run's trace in both directions.

        A PRODUCER span in the caller's trace covers the request; a CONSUMER span in the run's trace links back.
        """
        context = propagate.extract(message.headers) if message.headers else None
        if self._disabled or not trace.get_current_span(context).get_span_context().is_valid:
            yield
            return
        name, run = f"{message.kind} {message.name}", self._apply_sampler(context_of(message.run))
        with self._tracer.start_as_current_span(
            name,
            context,
            trace.SpanKind.PRODUCER,
            links=[trace.Link(run)],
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
        in_run = trace.set_span_in_context(trace.NonRecordingSpan(run))
        self._tracer.start_span(
            name, in_run, trace.SpanKind.CONSUMER, links=[trace.Link(sent.get_span_context())]
        ).end()

    def activity(self, attempt: Attempting) -> AbstractContextManager[object]:
        """Make the attempt the parent of the spans that the activity writes."""
        if self._disabled:
            return nullcontext()
        ids = context_of(attempt.run, attempt.generation, attempt.step, attempt.attempt)
        return trace.use_span(trace.NonRecordingSpan(self._apply_sampler(ids)))

    def ended(self, history: HistoryView) -> None:
        """Write the spans of the run, its steps and their attempts."""
        if (
            self._disabled
            or not self._apply_sampler(context_of(history.run_id)).trace_flags.sampled
        ):
            return
        for span in _Spans(history, self._resource, self._limits).all():
            self._processor.on_end(span)


def context_of(
    run: str, generation: int = 0, step: str = "", attempt: int = 0
) -> trace.SpanContext:
    """Return the span context of a run, step or attempt.

    A child's run id starts with that of its root, so they share a trace id.
    """
    trace_id = blake2b(run.partition("/")[0].encode(), digest_size=16).digest()
    span_id = blake2b(f"{run}\0{generation}\0{step}\0{attempt}".encode(), digest_size=8).digest()
    sampled = trace.TraceFlags(trace.TraceFlags.SAMPLED)
    return trace.SpanContext(
        int.from_bytes(trace_id), int.from_bytes(span_id), is_remote=True, trace_flags=sampled
    )


class _Spans:
    """Builds the spans of one history. They contain names, times and errors, but no values."""

    def __init__(self, history: HistoryView, resource: Resource, limits: SpanLimits) -> None:
        self._history, self._resource, self._limits = history, resource, limits
        self._events: list[tuple[int, Any]] = [
            *zip(history.times, map(h.decode, history.events), strict=True)
        ]
        self._started: h.RunStarted = self._events[0][1]

    def _id(self, step: str = "", attempt: int = 0) -> trace.SpanContext:
        """Return the span context of this run, or of one of its steps or attempts."""
        return context_of(self._history.run_id, self._started.generation, step, attempt)

    def all(self) -> Iterator[ReadableSpan]:
        """Yield the span of the run, then that of each step followed by those of its attempts."""
        (start, _), (end, last) = self._events[0], self._events[-1]
        failure = (
            last.value if isinstance(last, h.RunEnded) and last.status != "completed" else None
        )
        yield self._span(self._history.name, "", 0, self._parent_span(), start, end, failure)
        for path, (group, start, events) in self._steps().items():
            end, last = events[-1]
            failure = None if getattr(last, "ok", True) else getattr(last, "answer", last.value)
            yield self._span(path.rpartition("/")[2], path, 0, self._id(group), start, end, failure)
            yield from self._attempts(path, start, events)

    def _parent_span(self) -> trace.SpanContext | None:
        """Return the parent span: this run's first generation, or else the step that started the run."""
        run, parent = self._history.run_id, self._started.parent
        if self._started.generation:
            return context_of(run)
        generation, _, step = run.removeprefix(f"{parent}/").partition("/")
        return (
            context_of(parent, int(generation), step) if step and generation.isdecimal() else None
        )

    def _steps(self) -> dict[str, tuple[str, int, list[tuple[int, Any]]]]:
        """Return, by path, each step's enclosing group of branches, start time and timestamped events.

        A step starts at the previous event of its branch, or else when its group was opened.
        """
        steps: dict[str, tuple[str, int, list[tuple[int, Any]]]] = {}
        latest_at, opened_at = {"": self._events[0][0]}, dict[str, int]()
        for at, event in self._events:
            if path := getattr(event, "path", ""):
                group = max(
                    (g for g in opened_at if path.startswith((f"{g}/", f"{g}["))),
                    key=len,
                    default="",
                )
                branch = group and group + path[len(group) + 1 :].partition("/")[0]
                if not isinstance(event, h.WithoutSpan):
                    steps.setdefault(path, (group, latest_at.get(branch) or opened_at[group], []))[
                        2
                    ].append((at, event))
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
        last, last_number = events[-1][1], 0
        name = (
            describe_call(last.call).partition("(")[0]
            if isinstance(last, h.ActivityEnded)
            else "attempt"
        )
        for at, event in events:
            if isinstance(event, h.AttemptFailed):
                number, failure = event.attempt, event.error
            elif isinstance(event, h.ActivityEnded):
                number, failure = event.attempts, None if event.ok else event.value  # type: ignore[assignment]
            else:
                continue
            for lost in range(last_number + 1, min(number, ATTEMPTS_MAX)):
                unknown = ["Interrupted", "the history does not record how this attempt ended", {}]
                yield self._span(name, path, lost, self._id(path), start, at, unknown)
            if number != last_number:
                yield self._span(name, path, number, self._id(path), start, at, failure)
            last_number, start = number, getattr(event, "next_at", at)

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
