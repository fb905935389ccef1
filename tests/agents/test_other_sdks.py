"""The guide's recipe for other agent SDKs, with the real SDKs and a model on loopback."""

import json
import os
import subprocess
import sys
import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.docs.check import ROOT, blocks_of
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.processes]

CALLS = ["look_up", "look_up", "look_up", "refund", "refund"]
"""What the model calls, in order. The arguments are always the same."""
KILLED_AT, BUSY_AT = 2, 4
HANG_S = 280
"""A busy machine can take over a minute to import an SDK."""

SHOP = '''
def note(line):
    with open("ledger", "a") as ledger:
        print(line, file=ledger)

async def look_up(order: str) -> str:
    """Describe an order."""
    note("look_up")
    return "x" * 300_000

async def refund(order: str) -> str:
    """Refund an order."""
    note("refund")
    return "refunded"
'''
MAIN = """
import time
from raftoral import BlockingNode, Registry
from desk import desk, take_turn
from shop import note

registry = Registry(workflows=[desk], activities=[take_turn])
with BlockingNode(registry, data="data", listen="127.0.0.1:0", groups=1) as node:
    run = node.start(desk, "Where is my tea?", id="r")
    for number, verdict in enumerate((False, True)):
        while not (asked := node.approvals(name=f"call-{number}")):
            view = node.show("r")
            assert not (view.ended or view.holds), view
            assert view.status != "parked" or view.unassigned, view
            time.sleep(0.05)
        note(verdict)
        node.decide(asked[0].id, {"approved": verdict})
        if not verdict:
            node.decide(asked[0].id, {"approved": verdict})  # A second click.
    print(run.result(60))
"""
NO_TELEMETRY = {"OPENAI_AGENTS_DISABLE_TRACING": "1", "LANGSMITH_TRACING": "false"}


class Model(BaseHTTPRequestHandler):
    """Follows `CALLS`, and counts the requests at each position in its server's ``bill``."""

    def do_POST(self):
        """Respond, except to the first request at `KILLED_AT`. Refuse the first one at `BUSY_AT`."""
        messages = json.loads(self.rfile.read(int(self.headers["content-length"])))["messages"]
        results = [each["content"] for each in messages if each["role"] == "tool"]
        at, bill = len(results), self.server.bill
        bill[at] += 1
        if (at, bill[at]) == (KILLED_AT, 1):
            self.rfile.read(1)
            return
        message = {"role": "assistant", "content": f"It is {results[-1]}." if at == 5 else None}
        if at < len(CALLS):
            function = {"name": CALLS[at], "arguments": '{"order": "tea"}'}
            message["tool_calls"] = [{"id": f"call-{at}", "type": "function", "function": function}]
        choice = {"index": 0, "message": message, "finish_reason": "stop"}
        fields = {"id": f"c{at}", "object": "chat.completion", "created": 1, "model": "gpt-5"}
        body = json.dumps({**fields, "choices": [choice]}).encode()
        self.send_response(429 if (at, bill[at]) == (BUSY_AT, 1) else 200)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        """Print nothing."""


@pytest.fixture
def model():
    """Yield the model's server."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Model) as server:
        server.bill = Counter()
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        yield server
        server.shutdown()


@pytest.mark.release
@pytest.mark.parametrize("sdk", ["agents", "langgraph"])
def test_an_agent_survives_a_kill_and_waits_for_approval(tmp_path, model, sdk):
    """Only the request in flight and a refused one are repeated, and only the approved refund runs."""
    for block in blocks_of(ROOT / "docs/integrate/sdks.md"):
        if block.title != "turns.py" or f"from {sdk}" in block.text:
            (tmp_path / block.title).write_text(block.text)
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "main.py").write_text(MAIN)
    address = {"OPENAI_BASE_URL": f"http://127.0.0.1:{model.server_port}", "OPENAI_API_KEY": "none"}
    options = {"cwd": tmp_path, "env": {"PATH": os.defpath, **NO_TELEMETRY, **address}}
    with subprocess.Popen([sys.executable, "main.py"], **options) as first:
        try:
            until(lambda: model.bill[KILLED_AT] or first.poll() is not None, HANG_S)
        finally:
            first.kill()
    output = subprocess.check_output(
        [sys.executable, "main.py"], text=True, timeout=HANG_S, **options
    )
    assert output == "It is refunded.\n"
    assert model.bill == Counter([*range(len(CALLS) + 1), KILLED_AT, BUSY_AT])
    ledger = (tmp_path / "ledger").read_text().split()
    assert ledger == [*CALLS[:3], "False", "True", "refund"]
