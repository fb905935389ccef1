"""Code that real generators make of the published descriptions calls a real node."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from pathlib import Path

import httpx
import pydantic
import pytest

from raftoral import BlockingNode, Flow, Money, ReceiveSignal, Registry, durable
from tests.values.samples import EVERYTHING, carrying, holder

pytestmark = pytest.mark.long


DOCS = Path(__file__).parents[2] / "docs"
FLOWS = """
record Order { id: string, total: money<EUR>, tags: list<string> }
enum Answer { Yes, No(why: string) }
workflow gate version 1 (who: string) -> string {
  signal open(note: string)
  await open as got
  return "{who}: {got.note}"
}
workflow any version 1 (order: Order, answer: Answer, at: timestamp?, rest: map<string, json>) -> Order {
  return order
}
workflow a_b version 1 () { log "x" }
workflow aB version 1 () { log "x" }
"""


class Size(Enum):
    """An enum."""

    SMALL = "small"


class RunView(pydantic.BaseModel):
    """A recursive model with the name of one of ours."""

    size: Size = Size.SMALL
    parts: list[RunView] = []


@dataclass
class Order:
    """A class with the name of a record of another workflow."""

    price: Money
    rate: Decimal
    pair: tuple[int, str]
    view: RunView | None = None


@durable("shop.buy")
def buy(order: Order) -> Flow[Order]:
    """Wait for a corrected order."""
    return (yield from ReceiveSignal("correct", Order)) or order


@pytest.fixture(scope="module")
def node():
    """A node whose workflows have many kinds of types, and names that generators could confuse."""
    registry = Registry(workflows=[buy, carrying(holder(EVERYTHING))])
    anywhere = dict.fromkeys(("listen", "http", "grpc"), "127.0.0.1:0")
    with BlockingNode(registry, data=":memory:", groups=1, **anywhere) as made:
        made.deploy(FLOWS)
        yield made


def python(folder, *arguments):
    """Run Python in a folder; return its output."""
    done = subprocess.run(
        [sys.executable, *arguments], cwd=folder, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


BY_GRPC = """
import sys, grpc, raftoral_pb2 as m, raftoral_pb2_grpc
auth = {"metadata": [("authorization", "Bearer " + sys.argv[2])], "timeout": 60}
with grpc.insecure_channel(sys.argv[1], [("grpc.enable_http_proxy", 0)]) as channel:
    stub = raftoral_pb2_grpc.RaftoralStub(channel)
    stub.Start(m.StartRequest(name="gate", id="grpc", input_json='["ann"]'), **auth)
    stub.Signal(m.SignalRequest(run="grpc", name="open", payload_json='{"note": "go"}'), **auth)
    *_, last = stub.Watch(m.WatchRequest(run="grpc"), **auth)
    print(last.result_json, stub.History(m.HistoryRequest(run="grpc"), **auth).events[-1].kind)
"""


@pytest.mark.release
def test_protoc_compiles_the_proto_file_and_its_stub_calls_a_node(node, tmp_path):
    """Also a method that has the name of a message, and a stream."""
    outputs = ["--python_out=.", "--grpc_python_out=.", "--fatal_warnings"]
    python(tmp_path, "-m", "grpc_tools.protoc", f"-I{DOCS}", *outputs, "raftoral.proto")
    said = python(tmp_path, "-c", BY_GRPC, node.node.grpc_address, node.create_token("all"))
    assert said == '"ann: go" RunEnded\n'


BY_HTTP = """
import sys
from made import AuthenticatedClient, models as m
from made.api.default import list_, show, signal, start
with AuthenticatedClient(sys.argv[1], sys.argv[2], httpx_args={"trust_env": False}) as client:
    body = m.GateStartRequest(name="gate", id="http", input_=m.GateStartRequestInput(who="ann"))
    print(type(start.sync(client=client, body=body)).__name__)
    note = m.GateOpenSignalRequestPayload(note="go")
    signal.sync("http", "open", client=client, body=m.GateOpenSignalRequest(payload=note))
    print(show.sync("http", client=client, wait_ms=20_000).result)
    order = {"price": "9.99EUR", "rate": "0.5", "pair": [1, "a"], "view": {"parts": [{}]}}
    body = m.ShopBuyStartRequest.from_dict({"name": "shop.buy", "input": {"order": order}})
    print(start.sync(client=client, body=body).status, "http" in [r.id for r in list_.sync(client=client).runs])
    print(show.sync("none", client=client).error.code)
"""


@pytest.mark.release
def test_a_client_generated_from_openapi_has_every_operation_and_calls_a_node(node, tmp_path):
    """The generator drops what it cannot read with a warning, so a warning fails."""
    token = node.create_token("all")
    with httpx.Client(trust_env=False, timeout=60) as web:
        page = web.get(
            f"{node.node.url}/openapi.json", headers={"authorization": f"Bearer {token}"}
        )
    (tmp_path / "api.json").write_bytes(page.content)
    (tmp_path / "config.json").write_text('{"post_hooks": []}')
    options = (
        "--path api.json --config config.json --meta none --output-path made --fail-on-warning"
    )
    python(tmp_path, "-m", "openapi_python_client", "generate", *options.split())
    made = {file.stem.rstrip("_") for file in tmp_path.glob("made/api/default/[a-z]*.py")}
    paths = page.json()["paths"].values()
    assert made == {each["operationId"] for path in paths for each in path.values()}
    said = python(tmp_path, "-c", BY_HTTP, node.node.url, token)
    assert said.splitlines() == ["GateRunView", "ann: go", "running True", "unknown_run"]
