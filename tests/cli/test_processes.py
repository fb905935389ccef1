"""Real nodes in processes of their own: start, serve, stop, come back."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from typing import TYPE_CHECKING

import pytest

from raftoral.api.server import open_listener
from raftoral.client.clients import Client
from tests.cli.processes import free_address, started
from tests.waiting import until

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = [pytest.mark.long, pytest.mark.processes]

APP = """
from raftoral import Compute, Flow, Registry, activity, durable

@activity("greet")
def greet(name: str) -> str:
    return f"hello {name}"

@durable
def hello(name: str) -> Flow[str]:
    text = yield from Compute("text", greet, name)
    return text

registry = Registry.of(hello)
"""


@pytest.fixture
def app(tmp_path: Path) -> str:
    """An application with one workflow, as the command line names it."""
    (tmp_path / "app.py").write_text(APP)
    return f"{tmp_path / 'app.py'}:registry"


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_node_serves_stops_and_comes_back(tmp_path: Path, app: str, number: int) -> None:
    """One line when it serves, exit 0 within seconds of a signal, and its runs are there again."""
    http = free_address()
    data = str(tmp_path / "d")
    args = ("start", "--data", data, "--app", app, "--http", http, "--listen", free_address())
    with started(*args) as node:
        assert re.match(rf"node 1 serves peers at \S+, HTTP at http://{http}, data in ", node.line)
        with Client(f"http://{http}") as client:
            client.start_run("hello", {"name": "you"}, id="h-1")
            assert client.wait("h-1", 10).result == "hello you"
        code, seconds, err = node.stop(number)
        assert (code, "Traceback" in err) == (0, False)
        assert seconds < 5
    with started(*args) as node, Client(f"http://{http}") as client:
        assert client.show("h-1").result == "hello you"
        assert [d.name for d in client.definitions()] == ["hello"]


AT_WORK = """
import asyncio, pathlib, time
from raftoral import Compute, Flow, Registry, activity, durable

@activity("quick")
async def quick(told: str) -> str:
    pathlib.Path(told).touch()
    await asyncio.sleep(0.5)
    return "done"

@activity("endless")
def endless(told: str) -> str:
    pathlib.Path(told).touch()
    time.sleep(600)
    return ""

@activity("stubborn")
async def stubborn(told: str) -> str:
    pathlib.Path(told).touch()
    while True:
        try:
            await asyncio.sleep(600)
        except asyncio.CancelledError:
            pass

@durable
def works(name: str, told: str) -> Flow[str]:
    first = yield from Compute("first", name, told)
    return first

registry = Registry.of(__name__)
"""


UNSTORED = """
from raftoral.owner.core import RunOwner

RunOwner.pending_outcomes = lambda self: ["unstored"]
"""


@pytest.mark.release
def test_a_node_that_is_cut_off_names_the_outcomes_that_it_drops(tmp_path):
    """A thread keeps the stop from ending, so the process exits by itself."""
    (tmp_path / "app.py").write_text(AT_WORK + UNSTORED)
    http, marker = free_address(), tmp_path / "marker"
    args = ["start", "--data", str(tmp_path / "d"), "--app", f"{tmp_path / 'app.py'}:registry"]
    with started(*args, "--http", http, "--listen", free_address(), "--stop-grace", "0.1") as node:
        with Client(f"http://{http}") as client:
            client.start_run("works", {"name": "stubborn", "told": str(marker)}, id="r")
        until(marker.exists)
        _, _, err = node.stop()
    assert "are cut off" in err
    assert "run r, step unstored has finished, but this node stops before" in err


GATED = """
import pathlib, time
from raftoral import Compute, Flow, Registry, activity, durable

@activity("gated", remote=True)
def gated(folder: str) -> None:
    pathlib.Path(folder, "started").touch()
    while not pathlib.Path(folder, "go").exists():
        time.sleep(0.005)
    pathlib.Path(folder, "done").touch()

@durable
def waits(folder: str) -> Flow[None]:
    yield from Compute("first", gated, folder)

workflows, activities = Registry(workflows=[waits]), Registry(activities=[gated])
"""


@pytest.mark.release
def test_a_worker_that_is_cut_off_names_the_outcomes_that_it_drops(tmp_path):
    """Its node is frozen, and acknowledges nothing."""
    (app := tmp_path / "app.py").write_text(GATED)
    http, data = free_address(), str(tmp_path / "d")
    where = "--data", data, "--http", http, "--listen", free_address()
    with (
        started("start", "--app", f"{app}:workflows", *where) as node,
        started(
            "worker", "--app", f"{app}:activities", "--node", f"http://{http}", "--stop-grace", "1"
        ) as worker,
        Client(f"http://{http}") as client,
    ):
        client.start_run("waits", {"folder": str(tmp_path)}, id="r")
        until((tmp_path / "started").exists)
        node.process.send_signal(signal.SIGSTOP)
        (tmp_path / "go").touch()
        until((tmp_path / "done").exists)
        _, _, err = worker.stop()
    assert "run r, step first: its attempt has finished, but the session ended" in err


@pytest.mark.release
def test_a_node_that_stops_lets_activities_end(tmp_path: Path) -> None:
    """A result that comes in time is kept; nothing else keeps the process, and those runs go on later."""
    (tmp_path / "app.py").write_text(AT_WORK)
    http, names = free_address(), ("quick", "endless", "stubborn")
    args = ["start", "--data", str(tmp_path / "d"), "--app", f"{tmp_path / 'app.py'}:registry"]
    args += ["--http", http, "--listen", free_address(), "--stop-grace", "1"]
    with started(*args) as node:
        with Client(f"http://{http}") as client:
            for name in names:
                given = {"name": name, "told": str(tmp_path / name)}
                client.start_run("works", given, id=name)
        while not all((tmp_path / name).exists() for name in names):
            time.sleep(0.01)
        code, seconds, err = node.stop()
    assert (code, "Traceback" in err) == (0, False)
    assert seconds >= 2.0
    assert "run endless, step first: endless did not finish within 1 s" in err
    assert err.endswith(
        "the stop grace period has expired; activities that are still running are cut off\n"
    )
    (tmp_path / "quick").unlink()
    with started(*args), Client(f"http://{http}") as client:
        assert [client.show(name).status for name in names] == ["completed", "running", "running"]
    assert not (tmp_path / "quick").exists(), "it was not attempted again"


EDITED = """
from raftoral import Flow, ReceiveSignal, durable

@durable
def told() -> Flow[str]:
    yield from ReceiveSignal("go")
    return "one"
"""

WORD = """workflow word version 1 () -> string {
  return "one"
}
"""


@pytest.mark.release
def test_dev_follows_the_files_of_its_application(tmp_path: Path) -> None:
    """Saved code takes effect under its version. A mistake is told, and the node starts after the next save."""
    http, file, text = free_address(), tmp_path / "app.py", tmp_path / "word.rwf"
    file.write_text(EDITED)
    text.write_text(WORD)
    args = (str(file), str(text), "--http", http, "--data", str(tmp_path / "d"))
    with started("dev", *args) as node:
        assert "node 1 serves" in node.line
        assert node.process.stdout is not None
        assert node.process.stderr is not None
        with Client(f"http://{http}", patience=60) as client:
            client.start("told", id="r")
            said = iter(node.process.stderr.readline, "")
            text.write_text(WORD.replace("one", "two"))
            assert any("word version 1 has new code" in line for line in said)
            assert client.run("word") == "two"
            file.write_text(EDITED.replace("ReceiveSignal,", "Recieve,"))
            assert node.process.stdout.readline() == "app.py changed: restarting the node\n"
            assert any("cannot import name 'Recieve'" in line for line in said)
            file.write_text(EDITED.replace("one", "two"))
            assert "node 1 serves" in node.process.stdout.readline()
            client.signal("r", "go")
            assert client.wait("r", 10).result == "two"
        code, _, err = node.stop()
    assert code == 0
    assert "Traceback" not in err
    assert (
        "told version 1 has new code (`app.told` changed); live runs that continue with it: 1"
        in err
    )


def test_three_nodes_by_join_and_one_stops(tmp_path: Path, app: str) -> None:
    """Two nodes join by an address; every node then answers for a run, and one may leave."""
    peers = [free_address() for _ in range(3)]
    https = [free_address() for _ in range(3)]
    with contextlib.ExitStack() as stack:
        nodes = []
        for n in range(3):
            join = ["--join", f"{peers[0]},{peers[1]}"] if n else []
            data = ["--data", str(tmp_path / str(n)), "--app", app]
            place = ["--listen", peers[n], "--http", https[n]]
            nodes.append(stack.enter_context(started("start", *data, *place, *join)))
            assert f"node {n + 1} serves" in nodes[-1].line
        clients = [stack.enter_context(Client(f"http://{http}")) for http in https]
        clients[0].start_run("hello", {"name": "all"}, id="h")
        for client in clients:
            assert client.wait("h", 10).result == "hello all"
            assert len(client.nodes()) == 3
        assert nodes[2].stop()[0] == 0
        clients[1].start_run("hello", {"name": "two"}, id="i")
        assert clients[0].wait("i", 10).result == "hello two"


@pytest.mark.release
def test_a_folder_in_use_is_told(tmp_path: Path) -> None:
    """A second node on the same folder says so in one line, without a traceback."""
    data = str(tmp_path / "d")
    first = ("start", "--data", data, "--http", free_address(), "--listen", free_address())
    second = ("start", "--data", data, "--http", free_address(), "--listen", free_address())
    with started(*first), started(*second) as refused:
        _, err = refused.process.communicate(timeout=20)
        assert refused.process.returncode in (1, 2)
        assert refused.line == ""
        assert "raftoral: " in err
        assert data in err
        assert "Traceback" not in err


def test_a_taken_peer_port_is_told(tmp_path: Path) -> None:
    """A port for peers that somebody has is one message that names it."""
    with open_listener("127.0.0.1", 0) as sock:
        taken = f"127.0.0.1:{sock.getsockname()[1]}"
        with started(
            "start", "--data", ":memory:", "--listen", taken, "--http", free_address()
        ) as refused:
            _, err = refused.process.communicate(timeout=20)
    assert refused.process.returncode in (1, 2)
    assert taken.rpartition(":")[2] in err
    assert "Traceback" not in err


def test_the_demo_holds(tmp_path: Path) -> None:
    """Three processes, one killed owner: nothing lost, nothing settled twice, nothing left behind."""
    done = subprocess.run(
        [sys.executable, "-m", "raftoral", "demo", "--runs", "30"],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
        env={**os.environ, "TMPDIR": str(tmp_path)},
    )
    *_, last = done.stdout.splitlines()
    line = r"demo: 30 runs, 1 owner killed, takeover [1-9]\d* ms, 0 lost, 0 settled twice"
    assert re.fullmatch(line, last), done.stdout + done.stderr
    assert done.returncode == 0
    # The paths of data folders are too long for sockets here, so those stand in a folder of the user.
    assert [each.name for each in tmp_path.iterdir()] in ([], [f"raftoral-{os.getuid()}"])


@pytest.mark.release
def test_a_killed_agent_pays_for_no_answer_twice(tmp_path: Path) -> None:
    """Its owner dies while three searches run side by side; another node does the one that is missing."""
    done = subprocess.run(
        [sys.executable, "-m", "raftoral", "demo", "--agent"],
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
        env={**os.environ, "TMPDIR": str(tmp_path)},
    )
    assert done.stdout.endswith("\n4 model requests, 0 repeated\n"), done.stdout + done.stderr
    assert "which had finished 2 of 3 searches" in done.stdout
    assert done.returncode == 0
    assert [each.name for each in tmp_path.iterdir()] in ([], [f"raftoral-{os.getuid()}"])
