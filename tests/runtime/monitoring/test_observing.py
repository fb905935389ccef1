"""Logs, metrics and traces of real nodes, and the plugins that they are made of."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from raftoral import BlockingNode, Client, Interceptor, Registry, WorkflowFailed
from tests.harness.bench.processes import Cluster
from tests.waiting import until

ROOT = Path(__file__).parents[3]
CALLER = "0af7651916cd43dd8448eb211c80319d"


def records(file: Path) -> list[Any]:
    """Return the whole JSON lines of a file."""
    return [json.loads(line) for line in file.read_text().split("\n")[:-1] if line.startswith("{")]


@pytest.mark.release
@pytest.mark.processes
def test_a_failure_is_in_log_show_metrics_and_trace_and_a_killed_owner_loses_no_span(
    tmp_path: Path,
) -> None:
    """The trace has one root and no orphans, though the owner dies just before it would write it."""
    file = tmp_path / "spans"
    settings = {"SPANS": str(file), "RAFTORAL_LOG_FORMAT": "json", "RAFTORAL_GROUPS": "3"}
    with (
        Cluster(
            tmp_path, app=Path(__file__).with_name("observed.py"), environment=settings
        ) as cluster,
        Client(cluster.members[0].url) as client,
    ):
        cluster.client.headers["traceparent"] = f"00-{CALLER}-b7ad6b7169203332-01"
        cluster.post(cluster.members[0], "/v1/runs", {"name": "order", "id": "o-1"})
        (child,) = until(lambda: client.list(name="payment"))
        assert "ConnectionError: refused" in until(
            lambda: "".join(a.error for a in client.show(child.id).attempts)
        )
        client.wait(child.id, 30)
        pages = [cluster.client.get(f"{each.url}/metrics").text for each in cluster.members]
        other = cluster.members[client.show("o-1").owner % 3]
        cluster.post(other, "/v1/runs/o-1/signals/ship", {})
        until(lambda: any(span["name"] == "ship#0" for span in records(file)))
        assert [each.process.poll() for each in cluster.members].count(-9) == 1

    logged = [record for each in cluster.members for record in records(each.log)]
    (failed,) = [record for record in logged if "traceback" in record]
    assert [failed[name] for name in ("run", "workflow", "step", "attempt")] == [
        child.id,
        "payment",
        "charge",
        1,
    ]
    assert 'raise ConnectionError("refused")' in failed["traceback"]
    assert sorted((r["run"], r["attempt"]) for r in logged if r["logger"] == "shop") == [
        (child.id, 1),
        (child.id, 2),
    ]

    assert (
        "".join(pages).count('failures_total{activity="card.charge",error="ConnectionError"} 1.0')
        == 1
    )
    assert 'raftoral_runs{status="running",workflow="order"} 1.0' in "".join(pages)
    for name in re.findall(r"raftoral_\w+", (ROOT / "deploy" / "grafana.json").read_text()):
        assert name in "".join(pages)
    for page in pages if shutil.which("promtool") else ():
        subprocess.run(["promtool", "check", "metrics"], input=page, text=True, check=True)

    spans = {
        s["context"]["span_id"]: s for s in records(file) if CALLER not in s["context"]["trace_id"]
    }
    assert len({span["context"]["trace_id"] for span in spans.values()}) == 1

    def way(span: Any) -> str:
        return (
            f"{way(spans[span['parent_id']])} > {span['name']}"
            if span["parent_id"]
            else span["name"]
        )

    assert {way(span).split()[0] for span in spans.values()} == {"order"}
    assert {*map(way, spans.values())} >= {
        "order > both > child > payment > charge > card.charge > POST /charges",
        "order > both > hold > stock.hold > UPDATE stock",
    }
    assert {s["name"] for s in spans.values() if CALLER in str(s["links"])} == {
        "start order",
        "signal ship",
    }
    assert [s["status"]["description"] for s in spans.values() if s["events"]] == [
        "ConnectionError: refused"
    ]


def test_the_plugin_of_the_guide_works_and_none_can_swallow_a_failure(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """A step that failed must not look as if it had returned nothing."""

    class Swallowing(Interceptor):
        def activity(self, attempt: Any) -> Any:
            return suppress(Exception)

    names: dict[str, Any] = {}
    exec(
        re.findall(
            r"```python\n(.*?)```",
            (ROOT / "docs" / "operate" / "tracing.md").read_text(),
            re.DOTALL,
        )[-1],
        names,
    )
    registry: Registry = names["registry"]
    registry.interceptors.append(Swallowing())
    registry.activity("divide")(lambda: 1 // 0)
    with BlockingNode(registry, data=":memory:", listen="127.0.0.1:0") as node:
        node.deploy(
            "error ZeroDivisionError activity divide() raises ZeroDivisionError "
            "workflow w version 1 () { compute divide() }"
        )
        with pytest.raises(WorkflowFailed, match="ZeroDivisionError"):
            node.run("w", id="r")
    assert re.fullmatch(
        r"start w for r\ndivide of r took \S+ s\nr has 3 events\n", capsys.readouterr().out
    )
