"""Sentry, with a mock as its transport, sees the API's requests but none of their values."""

import subprocess
import sys

import pytest

from raftoral.cli import main

PROGRAM = """
import asyncio, json, os, sentry_sdk
from sentry_sdk.transport import Transport

class Printing(Transport):
    def capture_envelope(self, envelope):
        print(envelope.serialize().decode())

sentry_sdk.init("http://key@127.0.0.1/1", transport=Printing, traces_sample_rate=1, send_default_pii=True)

from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Mount, Route
from raftoral import Checkpoint, Node, Registry
from raftoral.api import serving
import uvicorn

registry = Registry()

@registry.workflow("keep", version=1)
def keep(text: str):
    yield from Checkpoint("text", text)

async def own(request):
    await request.json()
    return Response()

async def broken(node, operation, incoming):
    body = (await incoming.read()).body
    raise KeyError(body)

async def main():
    async with Node(registry, listen="127.0.0.1:0", http="unix:api", groups=1, encryption="keys") as node:
        token = await node.create_token("all")
        app = Starlette(routes=[Route("/own", own, methods=["POST"]), Mount("/mounted", node.asgi())])
        server = uvicorn.Server(uvicorn.Config(app, uds="app", lifespan="off", log_level="error"))
        served = asyncio.create_task(server.serve())
        while not server.started:
            await asyncio.sleep(0.01)

        async def send(socket, line, body=None):
            data = json.dumps(body) if body else ""
            reader, writer = await asyncio.open_unix_connection(socket)
            head = [f"{line} HTTP/1.1", "host: localhost", "connection: close", f"authorization: Bearer {token}",
                    "content-type: application/json", f"content-length: {len(data)}", "", data]
            writer.write("\\r\\n".join(head).encode())
            return int((await reader.read()).split()[1])

        start = {"name": "keep", "input": [os.environ["PRIVATE"]]}
        assert await send("app", "POST /own", {"text": os.environ["CONTROL"]}) == 200
        assert await send("api", "POST /v1/runs", start) == 200
        assert await send("app", "POST /mounted/v1/runs", start) == 200
        assert await send("api", "GET /v1/runs?where=" + os.environ["PRIVATE"]) == 400
        serving.serve = broken
        assert await send("api", "POST /v1/runs", start) == 500
        server.should_exit = True
        await served

asyncio.run(main())
sentry_sdk.flush()
"""


@pytest.mark.long
@pytest.mark.processes
def test_sentry_gets_no_body_search_or_variable_of_a_request(tmp_path, monkeypatch):
    """It does get the body of the application's own route, and the fact that a request has failed."""
    monkeypatch.setenv("PRIVATE", "diagnosis7")
    monkeypatch.setenv("CONTROL", "weather3")
    assert main(["keys", "create", str(tmp_path / "keys")]) == 0
    (tmp_path / "traced.py").write_text(PROGRAM)
    exported = subprocess.check_output([sys.executable, "traced.py"], cwd=tmp_path, text=True)
    assert "diagnosis7" not in exported
    for expected in ("/mounted/v1/runs", "failed unexpectedly", "weather3"):
        assert expected in exported
