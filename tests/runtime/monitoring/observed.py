"""An application with tracing; each process adds its spans to the file that SPANS names."""

from __future__ import annotations

import logging
import os
from pathlib import Path

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SimpleSpanProcessor

from raftoral import (
    CallWorkflow,
    Compute,
    Flow,
    Parallel,
    ReceiveSignal,
    Registry,
    current_attempt,
    durable,
)
from raftoral.otel import Tracing

file = Path(os.environ["SPANS"]).open("a")  # noqa: SIM115 - as long as the process
processor = SimpleSpanProcessor(
    ConsoleSpanExporter(out=file, formatter=lambda span: span.to_json(None) + "\n")
)
provider = TracerProvider()
provider.add_span_processor(processor)


class Dying(Tracing):
    """The first process that is to write the spans of the order dies before it does."""

    def ended(self, history):  # noqa: D102
        if history.name == "order" and not (mark := Path(file.name).with_name("died")).exists():
            mark.touch()
            os.kill(os.getpid(), 9)
        super().ended(history)


registry = Registry(interceptors=[Dying(processor)])


@registry.activity("card.charge")
def charge() -> None:
    """Write a span and a log line; fail the first time."""
    with provider.get_tracer("shop").start_as_current_span("POST /charges"):
        logging.getLogger("shop").warning("asking the bank")
    if current_attempt().attempt == 1:
        raise ConnectionError("refused")


@registry.activity("stock.hold")
async def hold() -> None:
    """Write a span."""
    provider.get_tracer("shop").start_span("UPDATE stock").end()


@durable
def payment() -> Flow[None]:
    """The child."""
    yield from Compute("charge", charge).retry(3, first="2s")


@durable
def order() -> Flow[None]:
    """A child beside an activity, and then a signal."""
    yield from Parallel("both", pay=CallWorkflow("child", payment), stock=Compute("hold", hold))
    yield from ReceiveSignal("ship")


registry.add_workflow(payment)
registry.add_workflow(order)
