"""`raftoral demo --agent`: run an agent on three nodes and kill its owner during parallel tool calls.

The mock services that the agent calls run in this process, outside the nodes, and record every request.

The *owner* is the node that executes the run.
"""

from __future__ import annotations

import os
import threading
import time
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.util import find_spec
from typing import TYPE_CHECKING, Final, Self

from raftoral.cli.demo.cluster import (
    TIMEOUT_SECONDS,
    DemoFailed,
    form_cluster,
    node_processes,
    run_in_temp_folder,
)
from raftoral.client.clients import Client
from raftoral.replay.display.describe import describe
from raftoral.replay.history import Remembered, decode
from raftoral.system.assets import asset

if TYPE_CHECKING:
    from pathlib import Path
    from types import TracebackType

    from raftoral.cli.demo.cluster import NodeProcess

RUN_ID: Final = "research-1"
BLOCKED_CALL: Final = "search: snow"
"""The call whose response is delayed until its caller has been killed."""


def run_agent_demo(*, keep: bool = False) -> int:
    """Run the demo. Return 0 if no model request was repeated, else 1."""
    if find_spec("pydantic_ai") is None:
        print("demo: the agent needs Pydantic AI: pip install 'raftoral[pydantic-ai]'")
        return 1
    return run_in_temp_folder(_run_demo, keep=keep)


def _run_demo(folder: Path) -> int:
    with _Services() as services:
        # The node processes inherit this variable, which tells the agent's code where the mock services are.
        os.environ["DESK_SERVICES"] = services.url
        with node_processes(folder, asset("workflows") / "agent.py", folder / "journal") as nodes:
            _kill_during_search(nodes, services)
    requests = Counter(call for call in services.calls if call.startswith("model: "))
    repeated = requests.total() - len(requests)
    print(f"{requests.total()} model requests, {repeated} repeated")
    return 1 if repeated else 0


def _kill_during_search(nodes: list[NodeProcess], services: _Services) -> None:
    form_cluster(nodes)
    print(f"three nodes: {', '.join(f'{n.name} (process {n.pid})' for n in nodes)}")
    with Client([node.url for node in nodes]) as client:
        client.start("research", "will it rain?", id=RUN_ID)
        print("an agent with a local mock model runs three searches in parallel")
        deadline = time.monotonic() + TIMEOUT_SECONDS
        # Wait for one model response and two of the three searches.
        while _count_remembered(client) < 3 or BLOCKED_CALL not in services.calls:
            if time.monotonic() > deadline:
                raise DemoFailed("timed out waiting for the agent to start its searches")
            time.sleep(0.02)
        owner = client.show(RUN_ID).owner
        victim = next(node for node in nodes if node.number == owner)
        victim.kill()
        print(f"kill -9 of node {victim.name}, which had finished 2 of 3 searches")
        services.released.set()
        view = client.wait(RUN_ID, timeout=TIMEOUT_SECONDS)
        print(f"another node took over; the run is {view.status}: {view.result!r}\n")
        for data in client.history(RUN_ID).events:
            print(f"  {describe(decode(data))}")
    print("\nrequests received by the model and the tools:")
    for call, times in Counter(services.calls).items():
        print(f"  {times} x {call}")


def _count_remembered(client: Client) -> int:
    """Count the intermediate results (model responses and tool results) saved in the run's history."""
    return sum(isinstance(decode(data), Remembered) for data in client.history(RUN_ID).events)


class _Services:
    """The agent's mock HTTP services. Records ``calls``, and blocks `BLOCKED_CALL` until ``released`` is set."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.released = threading.Event()
        services = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                call = self.rfile.read(int(self.headers["Content-Length"])).decode()
                services.calls.append(call)
                if call == BLOCKED_CALL:
                    services.released.wait(TIMEOUT_SECONDS)
                self.send_response(204)
                self.end_headers()

            def log_message(self, *_args: object) -> None:
                """Suppress the request log."""

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self._server.server_port}"

    def __enter__(self) -> Self:
        threading.Thread(target=self._server.serve_forever, daemon=True).start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.released.set()
        self._server.shutdown()
        self._server.server_close()
