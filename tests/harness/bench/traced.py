"""The application of the benchmarks with tracing. Spans are made and batched, and then dropped."""

from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter

from raftoral import Registry
from raftoral.otel import Tracing
from tests.harness.bench.app import step, ten

registry = Registry(
    workflows=[ten], activities=[step], interceptors=[Tracing(BatchSpanProcessor(SpanExporter()))]
)
