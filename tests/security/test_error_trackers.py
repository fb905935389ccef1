"""An error tracker sees the requests and the errors of a node with keys, but none of their values."""

import asyncio
import importlib
import re
import subprocess
import sys
from pathlib import Path

import pytest

import raftoral
from raftoral import Compute, Interceptor, Node, Registry, durable
from raftoral.cli import main
from raftoral.runtime.base.encryption import PRIVATE_LOGS
from raftoral.runtime.base.logs import WithoutFrames
from tests.docs.check import ROOT
from tests.host.programs import Folder
from tests.waiting import until_async

PROGRAM = """
import asyncio, json, logging, os, sys, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

class Printing(Transport):
    def capture_envelope(self, envelope):
        print(envelope.serialize().decode())

# Sentry imports every library that it supports, and the agents' SDKs take seconds.
for name in "agents", "anthropic", "langchain_core", "langgraph", "mcp", "openai", "pydantic_ai":
    sys.modules[name] = None
integrations = [LoggingIntegration(event_level=logging.ERROR)]
sentry_sdk.init("http://key@127.0.0.1/1", transport=Printing, traces_sample_rate=1, integrations=integrations,
                attach_stacktrace=False)

from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Mount, Route
from raftoral import Checkpoint, Node, Registry, durable
from raftoral.api import serving
import uvicorn

@durable
def keep(text: str):
    yield from Checkpoint("text", text)

registry = Registry.of(keep)

async def own(request):
    await request.json()
    return Response()

async def broken(node, operation, incoming):
    body = (await incoming.read()).body
    raise KeyError(body)

async def main():
    options = {"data": ":memory:", "listen": "127.0.0.1:0", "http": "unix:api", "groups": 1}
    async with Node(registry, encryption="keys", **options) as node:
        token = await node.create_token("all")
        app = Starlette(routes=[Route("/own", own, methods=["POST"]), Mount("/mounted", node.asgi())])
        server = uvicorn.Server(uvicorn.Config(app, ws="none", uds="app", lifespan="off", log_level="error"))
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


@pytest.mark.release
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


WORKER = """
import asyncio, sys
import sqlalchemy as sa
from sqlalchemy.orm import sessionmaker
from raftoral import Registry, Worker
from raftoral.sqlalchemy import Transactions

sql, registry = Transactions(sessionmaker(sa.create_engine("sqlite:///db"))), Registry()

@sql.transactional
def store(session, text: str) -> None:
    session.execute(sa.text("select 1"))
    sa.event.listen(session, "after_commit", lambda _: int(text))

@registry.activity("in_thread")
def in_thread(text: str) -> None:
    store(text)

@registry.activity("in_process", process=True)
def in_process(text: str) -> None:
    store(text)

async def main(url, token):
    async with Worker(registry, url, token=token):
        print(flush=True)
        await asyncio.to_thread(sys.stdin.read)

if __name__ == "__main__":
    sql.create_table()
    asyncio.run(main(*sys.argv[1:]))
"""


@durable
def admit(text: str):
    """Call both activities of `WORKER`."""
    yield from Compute("first", "in_thread", text)
    yield from Compute("second", "in_process", text)


class Exporter(Interceptor):
    """An interceptor whose service is down."""

    def ended(self, history):
        """Fail, with the decrypted history in a variable."""
        raise ConnectionError


@pytest.mark.release
@pytest.mark.processes
def test_errors_beside_attempts_are_logged_without_values(tmp_path, caplog):
    """A hook fails after a commit, in a worker and in its activity process; then the node's interceptor fails."""
    keys = str(tmp_path / "keys")
    assert main(["keys", "create", keys]) == 0
    (tmp_path / "ward.py").write_text(WORKER)
    registry = Registry(workflows=[admit], interceptors=[Exporter()])
    address, pipes = "127.0.0.1:0", dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)

    async def log_of_worker():
        async with Node(
            registry, data=":memory:", listen=address, http=address, groups=1, encryption=keys
        ) as node:
            command = sys.executable, "ward.py", node.url, await node.create_token("work")
            worker = await asyncio.create_subprocess_exec(*command, cwd=tmp_path, **pipes)
            try:
                assert await worker.stdout.readline()
                await node.run(admit, "diagnosis7")
                await until_async(lambda: "Exporter.ended failed" in caplog.text)
            finally:
                _, output = await worker.communicate(b"stop")
        return output.decode()

    logged = asyncio.run(log_of_worker())
    assert (logged.count("\nValueError\n"), logged.count("diagnosis7")) == (2, 0), logged
    assert "ConnectionError" in caplog.text
    assert not any(record.exc_info for record in caplog.records)


@pytest.mark.long
def test_each_logger_of_exceptions_is_filtered():
    """A filter applies only to its own logger, so each one must be listed."""
    package = Path(raftoral.__file__).parent
    modules = [
        ".".join(file.relative_to(package.parent).with_suffix("").parts)
        for file in package.rglob("*.py")
        if re.search(rb"exc_info=|log\.exception\(", file.read_bytes())
    ]
    loggers = {importlib.import_module(each).log.name for each in modules}
    assert loggers - {*PRIVATE_LOGS} == {*WithoutFrames._LOGGERS}


HELD = """
import logging, sys, time, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from raftoral import BlockingNode, Compute, Registry, activity, durable

events = []
sentry_sdk.init(
    "http://key@127.0.0.1/1", auto_enabling_integrations=False, send_client_reports=False,
    before_send=lambda event, _: events.append(event), {}
)

@activity
def charge() -> None:
    raise KeyError("card")

@durable
def pay():
    yield from Compute("charge", charge)

with BlockingNode(Registry.of(pay, charge), data=":memory:", listen="127.0.0.1:0", groups=1) as node:
    node.start(pay, id="pay")
    while not node.show("pay").holds:
        time.sleep(0.05)
print(sentry_sdk.__file__, *(each["logentry"]["formatted"] for each in events))
"""


@pytest.mark.long
def test_the_newest_sentry_reports_a_held_step_with_the_line_of_the_manual(tmp_path):
    """It is not pinned, since the manual's promise rests on the defaults of whatever users install."""
    manual = (ROOT / "docs/reference/access.md").read_text()
    (line,) = re.findall(r"`(integrations=\[LoggingIntegration.*?)`", manual)
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile"]
    subprocess.run([*pip, "--target", tmp_path, "sentry-sdk"], check=True, capture_output=True)
    output = Folder(tmp_path, program=HELD.format(line)).run("program.py").stdout
    assert output.startswith(str(tmp_path))
    assert "is held" in output
