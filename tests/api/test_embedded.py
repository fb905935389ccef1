"""A node inside an application: its HTTP API, the applications that mount it, and its end."""

from __future__ import annotations

import asyncio
import socket
import stat
import subprocess
import sys
import threading
import time
from typing import TYPE_CHECKING, Any

import httpx2
import pytest
import uvicorn
from fastapi import FastAPI

from raftoral import (
    AsyncClient,
    Client,
    Compute,
    Flow,
    Node,
    Registry,
    activity,
    durable,
    errors,
)
from raftoral.api.app import application
from raftoral.api.server import listen_at, serve
from raftoral.cli import main
from tests.api.fakes import FakeNode
from tests.api.requests import problem

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

pytestmark = pytest.mark.processes


@activity("mail.send")
async def send(to: str) -> str:
    """Send a mail."""
    return f"sent to {to}"


@durable
def welcome(name: str) -> Flow[str]:
    """Greet somebody."""
    return (yield from Compute("greeting", send, name))


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of a service that has a node, and has also mounted its API."""
    registry = Registry(workflows=[welcome], activities=[send])
    data = tmp_path_factory.mktemp("service") / "data"
    node = Node(registry, data=data, listen="127.0.0.1:0", http="127.0.0.1:0", trust="user")
    app = FastAPI(lifespan=node.lifespan)
    app.mount("/raftoral", node.asgi())
    app.get("/own")(lambda: node.url)

    @app.post("/welcome/{name}")
    async def greet(name: str) -> str:
        return await node.run(welcome, name, id=f"welcome-{name}")

    with socket.create_server(("127.0.0.1", 0)) as sock:
        server = uvicorn.Server(uvicorn.Config(app, ws="none", log_config=None))
        thread = threading.Thread(target=server.run, args=([sock],))
        thread.start()
        while not server.started:
            assert thread.is_alive()
            time.sleep(0.01)
        with Client(node.url) as client, pytest.MonkeyPatch.context() as patch:
            patch.setenv("RAFTORAL_TOKEN", client.create_token("all"))
            yield f"http://127.0.0.1:{sock.getsockname()[1]}"
        server.should_exit = True
        thread.join(20)
        assert not thread.is_alive()


@pytest.mark.long
def test_commands_reach_a_node_in_a_service(
    service: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """They do at the address of its own, and where the service has mounted the API."""
    assert httpx2.post(f"{service}/welcome/Ann").json() == "sent to Ann"
    for url in (httpx2.get(f"{service}/own").json(), f"{service}/raftoral"):
        capsys.readouterr()
        assert main(["show", "welcome-Ann", "--node", url]) == 0
        assert "welcome version 1" in capsys.readouterr().out
        assert main(["run", "welcome", "-i", '["Bob"]', "--id", "b", "--wait", "--node", url]) == 0
        assert capsys.readouterr().out.endswith('"sent to Bob"\n')


@pytest.mark.long
def test_other_nodes_are_told_the_ports_that_were_given_out(service: str) -> None:
    """Port 0 lets the system choose, and no node could reach another one there."""
    with Client(f"{service}/raftoral") as client:
        (node,) = client.nodes()
    assert 0 not in [int(each.rpartition(":")[2]) for each in (node.address, node.http)]


@pytest.mark.long
def test_a_stream_of_a_mounted_api_goes_on_though_it_is_cut(
    service: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A service cannot say that it stops, so no stream is long; clients notice nothing of that."""
    monkeypatch.setattr("raftoral.api.streams.MOUNTED_SECONDS", 0.1)
    node = FakeNode()

    async def run() -> None:
        await node.start_run("slow", {}, id="s")
        transport = httpx2.ASGITransport(application(node, None, mounted=True, trust="all"))
        async with AsyncClient(transport=transport, token="") as client:
            # Each connection shows "running" and then "paused", unless it is cut between the two.
            views, statuses = client.watch("s"), []
            while statuses.count("paused") < 2:
                statuses.append((await anext(views)).status)
            assert statuses[0] == statuses[-2] == "running"
            begun = time.monotonic()
            assert (await client.wait("s", 0.3)).status == "running"
            assert time.monotonic() - begun >= 0.29

    asyncio.run(run())


@pytest.mark.long
def test_a_mounted_api_always_needs_a_token(service: str) -> None:
    """A proxy makes every request look near, so not even this user is trusted there."""
    assert problem(httpx2.get(f"{service}/raftoral/v1/nodes"))[:2] == (401, "unauthenticated")


# ------------------------------------------------------------------ Unix sockets
def test_a_unix_socket_is_for_its_user_and_goes_with_its_server(tmp_path: Path) -> None:
    """A second server there is refused; what a killed process left behind is replaced."""
    path = tmp_path / "http.sock"
    url = f"unix:{path}"

    async def served() -> None:
        async with serve(FakeNode(), sock=listen_at(url)) as shown:
            assert shown == url
            assert stat.S_IMODE(path.stat().st_mode) == 0o600
            with pytest.raises(errors.Unavailable, match="another process listens at"):
                listen_at(url)
            async with AsyncClient(url) as client:
                assert (await client.nodes())[0].this
            with Client(url) as blocking:
                assert (await asyncio.to_thread(blocking.nodes))[0].this

    asyncio.run(served())
    assert not path.exists()
    listen_at(url).close()
    assert path.exists()
    asyncio.run(served())

    async def gone() -> None:
        async with AsyncClient(url) as client:
            await client.nodes()

    with pytest.raises(errors.Unavailable, match="no node answers at unix:"):
        asyncio.run(gone())


# ------------------------------------------------------------------ scripts
def run_script(folder: Path, text: str) -> subprocess.CompletedProcess[str]:
    """Run a program of a user."""
    script = folder / "script.py"
    script.write_text(text)
    command: list[Any] = [sys.executable, script]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


FORKS = """
import os, sys
if (child := os.fork()) == 0:
    assert node.list() == []
    sys.exit(6 + node.id)
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
"""


@pytest.mark.in_ci("import atexit; atexit.register(node.stop)")
@pytest.mark.long
@pytest.mark.parametrize("more", ["", "import atexit; atexit.register(node.stop)", FORKS])
def test_a_blocking_node_stops_when_the_interpreter_ends(tmp_path: Path, more: str) -> None:
    """Nothing has to be called for it, and it does no harm if it is. A forked process asks its parent's node."""
    done = run_script(
        tmp_path,
        f"""
from raftoral import BlockingNode
node = BlockingNode(data={str(tmp_path / "data")!r}, listen="127.0.0.1:0", http="127.0.0.1:0", trust="user").start()
{more}
print(node.id)
""",
    )
    assert (done.returncode, done.stdout) == (0, "1\n")
    assert "Traceback" not in done.stderr


@pytest.mark.release
def test_a_script_without_a_main_guard_is_told_about_it(tmp_path: Path) -> None:
    """The processes of its activities import it, which must not start another node."""
    done = run_script(
        tmp_path,
        """
from raftoral import BlockingNode, Compute, Flow, Registry, activity, durable

@activity("square", process=True)
def square(number: int) -> int:
    return number * number

@durable
def squares(number: int) -> Flow[int]:
    return (yield from Compute("square", square, number))

with BlockingNode(Registry(workflows=[squares]), data=":memory:", listen="127.0.0.1:0") as node:
    node.run(squares, 4)
""",
    )
    assert done.returncode == 1
    assert 'under `if __name__ == "__main__":`' in done.stderr.rpartition("RunParked")[2]
