"""The stop of an embedded node: calls in flight, gunicorn's deadline, and threads that are greenlets."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import SimpleNamespace

import pytest

from raftoral import BlockingNode, Registry, errors
from raftoral.api import gunicorn
from raftoral.runtime.execution import threads
from tests.api.members import LISTEN, echo, member
from tests.waiting import TIMEOUT_S, until, until_async

pytestmark = pytest.mark.processes


def blocking_member(data, **settings):
    """Return the blocking node of one worker process."""
    return BlockingNode(Registry(workflows=[echo]), data=data, listen=LISTEN, groups=1, **settings)


@pytest.mark.long
@pytest.mark.parametrize("role", [None, "client"])
def test_a_stop_fails_the_calls_that_a_worker_forwards(tmp_path, role):
    """They do not reconnect, and the run is unaffected."""

    async def drain(items):
        return [item async for item in items]

    async def run():
        async with member(tmp_path) as first:
            second = await member(tmp_path, role=role).start()
            await second.start_run(echo, ["a"], id="e")
            suspended = second.watch("e")
            await anext(suspended)
            works = [second.wait("e"), drain(second.stream("e")), second.update("e", "move", 1)]
            calls = [asyncio.create_task(each) for each in works]
            await until_async(lambda: len(second._holder._in_flight) == len(calls))
            await second.stop()
            for call in [*calls, anext(suspended)]:
                with pytest.raises(errors.NodeStopped):
                    await asyncio.wait_for(call, TIMEOUT_S)
            assert (await first.show("e")).status == "running"

    asyncio.run(run())


@pytest.mark.long
def test_a_stop_leaves_no_thread_blocked(tmp_path):
    """That includes a call that is not waiting for the node."""
    with blocking_member(tmp_path), ThreadPoolExecutor(4) as pool:
        worker = blocking_member(tmp_path).start()
        worker.start(echo, "a", id="e")
        items = worker.stream("e")
        calls = [
            pool.submit(list, items),
            pool.submit(worker.wait, "e"),
            pool.submit(worker.failed),
            pool.submit(worker._wait, asyncio.Event().wait()),
        ]
        in_threads = worker.node._holder._wire._pool.busy
        until(lambda: (len(worker._calls), len(in_threads)) == (3, 1))
        worker.stop()
        for call in calls:
            assert isinstance(call.exception(TIMEOUT_S), errors.NodeStopped)


# ------------------------------------------------------------------ gunicorn
def fake_worker(graceful_timeout=0, **state):
    """Return a gunicorn worker that has received SIGTERM."""
    config = SimpleNamespace(graceful_timeout=graceful_timeout)
    return SimpleNamespace(**{"alive": False, "nr": 1, "max_requests": 9, "cfg": config, **state})


@pytest.mark.parametrize(("timeout", "grace", "requests"), [(30, 8, 20), (60, 8, 50), (9, 8, 3)])
def test_requests_get_the_time_that_the_node_does_not_need(timeout, grace, requests):
    """They get at least a third of the timeout."""
    assert gunicorn.request_grace_s(timeout, grace) == requests


def test_the_last_request_of_a_worker_without_threads_has_no_deadline():
    """Gunicorn neither kills that worker nor stops waiting for the request."""
    assert gunicorn.is_stopping(fake_worker())
    assert not gunicorn.is_stopping(fake_worker(alive=True))
    assert not gunicorn.is_stopping(fake_worker(nr=9))
    assert gunicorn.is_stopping(fake_worker(nr=9, tpool=None))


@pytest.mark.parametrize("alive", [True, False])
def test_an_exit_before_the_deadline_cancels_it(alive):
    """The exit does not wait for the deadline."""
    stops = []
    gunicorn.StopDeadline(fake_worker(3600, alive=alive), 8, lambda: stops.append(1)).cancel()
    assert stops == []


def test_an_exit_waits_for_the_stop_in_flight():
    """The stop ends only after `cancel` was called."""
    started, stops = threading.Event(), []

    def stop():
        started.set()
        deadline_cancelled.wait(TIMEOUT_S)
        stops.append(1)

    deadline_cancelled = threading.Event()
    deadline = gunicorn.StopDeadline(fake_worker(), 8, stop)
    assert started.wait(TIMEOUT_S)
    deadline._cancelled = deadline_cancelled
    deadline.cancel()
    assert stops == [1]


RELAY = """
from raftoral import BlockingNode, NodeStopped, Registry
from raftoral.api import gunicorn
from tests.api.members import echo

gunicorn.request_grace_s = lambda timeout, grace: 0
node = BlockingNode(Registry(workflows=[echo]), data="data", listen="127.0.0.1:0", groups=1).start()

def app(environ, respond):
    respond("200 OK", [])
    node.start(echo, "a", id="e")
    yield b"started\\n"
    try:
        list(node.stream("e"))
    except NodeStopped:
        yield b"stopped\\n"
"""


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize("thread_count", ["1", "2"])
def test_a_relayed_stream_does_not_prevent_the_stop_of_a_gunicorn_worker(
    tmp_path, pytestconfig, thread_count
):
    """The stream ends with `NodeStopped`, and gunicorn exits long before its timeout."""
    (tmp_path / "web.py").write_text(RELAY)
    home = {"HOME": str(tmp_path), "XDG_RUNTIME_DIR": str(tmp_path)}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        options = (
            f"-b fd://{listener.fileno()} --threads {thread_count} -t 600 --graceful-timeout 600"
        )
        server = subprocess.Popen(
            [sys.executable, "-m", "gunicorn", "web:app", *options.split()],
            cwd=tmp_path,
            env={**os.environ, **home, "PYTHONPATH": str(pytestconfig.rootpath)},
            start_new_session=True,
            pass_fds=[listener.fileno()],
        )
        try:
            with socket.create_connection(listener.getsockname(), 120) as reader:
                reader.sendall(b"GET / HTTP/1.0\r\n\r\n")
                with reader.makefile("rb") as lines:
                    assert b"started\n" in lines
                    server.terminate()
                    assert lines.read() == b"stopped\n"
            assert server.wait(120) == 0
        finally:
            with suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
            server.wait()


# ------------------------------------------------------------------ greenlets
def test_a_node_refuses_threads_that_are_greenlets(tmp_path, monkeypatch):
    """Like a greenlet, the substitute runs in the caller's OS thread. The folder is released."""

    async def run():
        with monkeypatch.context() as patch:
            patch.setattr(threads, "_start_daemon", lambda _name, target: target())
            with pytest.raises(errors.UsageError, match="gevent"):
                await member(tmp_path).start()
        alone = member(tmp_path)
        alone.shared = False
        async with alone:
            assert alone.id == 1

    asyncio.run(run())
