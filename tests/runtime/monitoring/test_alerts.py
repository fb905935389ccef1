"""What alerts and the settings of OpenTelemetry rely on."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client.parser import text_string_to_metric_families

from raftoral import Compute, Flow, Node, Registry, WorkflowFailed, activity, durable
from raftoral.otel import Tracing
from raftoral.registry.interceptors import Sending
from tests.advice.following import follow_on


@activity("card.charge", raises="Declined")
async def charge() -> None:
    """Fail for good."""
    raise WorkflowFailed("Declined", "the card is not valid")


@durable
def order() -> Flow[None]:
    """Fail in the only step."""
    yield from Compute("charge", charge).at_most_once()


@durable
def other() -> Flow[None]:
    """Replace `order` on a node."""
    yield from Compute("other", charge)


def node_of(flow, **more) -> Node:
    """Return a node with one workflow."""
    return Node(
        Registry(workflows=[flow], activities=[charge]),
        listen="127.0.0.1:0",
        groups=1,
        **{"data": ":memory:"} | more,
    )


async def scrape(node: Node) -> dict:
    """Return the samples of a node, by name and labels."""
    families = text_string_to_metric_families(await node.metrics())
    return {
        (s.name, *sorted(s.labels.values())): s.value for each in families for s in each.samples
    }


@pytest.mark.long
def test_counters_start_at_zero_and_all_warnings_are_exported(tmp_path) -> None:
    """Also warnings that this node has to ask for."""
    counters = [
        ("raftoral_runs_started_total", "order"),
        ("raftoral_runs_ended_total", "failed", "order"),
        ("raftoral_steps_total", "order"),
        ("raftoral_attempts_failed_total", "card.charge"),
        ("raftoral_attempt_seconds_count", "card.charge"),
    ]

    async def story() -> None:
        async with node_of(order, data=tmp_path) as node:
            before = await scrape(node)
            await node.wait((await node.start(order)).id, 20)
            after = await scrape(node)
            assert [(before[each], after[each]) for each in counters] == [(0, 1)] * len(counters)
        async with node_of(other, data=tmp_path) as node:
            warnings = (await node.status()).warnings
            [hint] = [each.hint for each in warnings if each.code == "code_differs"]
            assert "order" in await follow_on(
                hint, "runtime/monitoring/health.py: nodes", node=node
            )
            assert {
                key[1:]: value
                for key, value in (await scrape(node)).items()
                if key[0] == "raftoral_warnings"
            } == Counter(tuple(sorted((each.code, each.severity))) for each in warnings)

    asyncio.run(story())


@pytest.mark.long
def test_the_settings_of_the_sdk_apply_to_the_spans_of_runs(
    monkeypatch,
) -> None:
    """A trace is sampled whole or not at all."""

    async def story() -> list:
        async with node_of(order) as node:
            for number in range(12):
                await node.wait((await node.start(order, id=f"o-{number}")).id, 20)
            return [await node.history(f"o-{number}") for number in range(12)]

    histories = asyncio.run(story())

    def spans(**settings: str) -> tuple:
        exporter = InMemorySpanExporter()
        with monkeypatch.context() as patch:
            for name, value in settings.items():
                patch.setenv(f"OTEL_{name}", value)
            tracing = Tracing(SimpleSpanProcessor(exporter))
        for history in histories:
            tracing.ended(history)
        return exporter.get_finished_spans()

    assert len(spans(SDK_DISABLED="false")) == 36
    assert spans(SDK_DISABLED="true") == spans(TRACES_SAMPLER="always_off") == ()
    half = spans(TRACES_SAMPLER="parentbased_traceidratio", TRACES_SAMPLER_ARG="0.5")
    assert 0 < len(half) < 36
    assert {*Counter(each.context.trace_id for each in half).values()} == {3}
    short = spans(ATTRIBUTE_VALUE_LENGTH_LIMIT="4")[0]
    assert short.attributes["raftoral.workflow"] == "orde"
    assert short.events[0].attributes["exception.message"] == "the "


@pytest.mark.parametrize(
    ("error", "name"),
    [
        (WorkflowFailed("Declined", "card-4111"), "Declined"),
        (ValueError("card-4111"), "ValueError"),
    ],
)
def test_the_span_of_a_failed_call_has_only_the_name_of_its_error(error, name) -> None:
    """The message may quote an encrypted value."""
    exporter = InMemorySpanExporter()
    headers = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}
    sending = Tracing(SimpleSpanProcessor(exporter)).send(Sending("update", "a", "pay", headers))
    with pytest.raises(type(error)), sending:
        raise error
    (span,) = exporter.get_finished_spans()
    assert (span.status.is_ok, span.status.description) == (False, name)
    assert "card-4111" not in span.to_json()
