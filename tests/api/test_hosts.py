"""A node depends neither on the settings of its process nor on the way that its server ends workers."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import suppress
from types import SimpleNamespace

import pytest

from raftoral.api import exits
from raftoral.runtime.base import storing
from raftoral.system.platforms import cpu_count
from tests import virtual
from tests.waiting import until

SETTINGS = """
import asyncio, signal, socket, subprocess, time
from raftoral import BlockingNode, Compute, Registry, activity, durable

@activity("in_worker", process=True)
def in_worker() -> list:
    time.sleep(0.1)
    return [subprocess.call("false"), len(signal.pthread_sigmask(signal.SIG_BLOCK, ()))]

@activity("on_loop")
async def on_loop() -> str:
    return type(asyncio.get_running_loop()).__module__

@durable
def both():
    return [(yield from Compute("a", in_worker)), (yield from Compute("b", on_loop))]

registry = Registry.of(both)

if __name__ == "__main__":
    import uvloop
    asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())
    socket.setdefaulttimeout(0.01)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGALRM})
    with BlockingNode(registry, data=":memory:", listen="127.0.0.1:0", groups=1) as node:
        print(node.run(both))
"""

OUTLASTING = """
import asyncio, multiprocessing, os, threading, time
from pathlib import Path
from raftoral import BlockingNode, Compute, Node, Registry, activity, durable
from raftoral.storage.folder import is_claimed_here

options = {"data": "data", "listen": "127.0.0.1:0", "groups": 1}

def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.01)

@activity("outlast")
def outlast() -> None:
    Path("started").touch()
    wait_for("data/stopping")
    time.sleep(0.5)
    Path("finished").touch()

@durable
def job():
    yield from Compute("outlast", outlast)

registry = Registry.of(job)

async def app(scope, receive, send):
    await receive()
    async with Node(registry, **options) as node:
        await node.start(job, id="job")
        await send({"type": "lifespan.startup.complete"})
        Path(f"worker-{os.getpid()}").touch()
        await receive()
        if is_claimed_here("data"):
            await asyncio.sleep(1)  # As if a request were still in flight.
    await send({"type": "lifespan.shutdown.complete"})

def child():
    node = BlockingNode(registry, **options).start()

    def after_main():
        threading.main_thread().join()
        node.start(job)
        wait_for("started")

    threading.Thread(target=after_main).start()

if __name__ == "__main__":
    multiprocessing.get_context("fork").Process(target=child).start()
"""


def run_script(folder, text):
    """Run a program in a folder until it exits."""
    (folder / "host.py").write_text(text)
    return subprocess.run(
        [sys.executable, "host.py"], cwd=folder, capture_output=True, text=True, check=False
    )


@pytest.mark.long
@pytest.mark.processes
def test_activities_work_whatever_the_process_has_set(tmp_path):
    """Async ones keep the application's kind of loop, and settings that the node cannot avoid are logged."""
    ended = run_script(tmp_path, SETTINGS)
    assert ended.stdout == "[[1, 0], 'uvloop']\n", ended.stderr
    assert "SIGCHLD is ignored" in ended.stderr
    assert "SIGPIPE has its default action" in ended.stderr


@pytest.mark.long
@pytest.mark.processes
def test_a_multiprocessing_child_stops_its_node_after_its_last_thread(tmp_path):
    """The activity in flight gets its grace."""
    ended = run_script(tmp_path, OUTLASTING)
    assert (tmp_path / "finished").exists(), ended.stderr


@pytest.mark.release
@pytest.mark.processes
def test_hypercorn_lets_the_node_stop_although_another_worker_is_done_first(tmp_path):
    """That worker is done even before the node's stop has started."""
    (tmp_path / "host.py").write_text(OUTLASTING)
    command = [sys.executable, "-m", "hypercorn", "-w", "2", "-b", "127.0.0.1:0", "host:app"]
    with subprocess.Popen(command, cwd=tmp_path, start_new_session=True) as server:
        try:
            until(
                lambda: len([*tmp_path.glob("worker-*")]) == 2 and (tmp_path / "started").exists()
            )
            server.terminate()
            server.wait(60)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
    assert (tmp_path / "finished").exists()


def test_a_process_of_celerys_pool_stops_its_node(monkeypatch):
    """Django's signals stand in for Celery's, which have the same interface."""
    from django.dispatch import Signal

    shutdown, stops = Signal(), []
    monkeypatch.setitem(
        sys.modules, "celery.signals", SimpleNamespace(worker_process_shutdown=shutdown)
    )
    hook = exits.ExitHook(lambda: stops.append("stop"))
    shutdown.send(None, pid=os.getpid(), exitcode=0)
    hook.cancel()
    shutdown.send(None, pid=os.getpid(), exitcode=0)
    assert stops == ["stop"]


def test_a_worker_waits_only_for_a_live_sibling_and_not_for_ever(tmp_path, monkeypatch):
    """It waits neither for the child of another process nor for the file that a killed node has left."""

    async def waits(seconds):
        clock = asyncio.get_running_loop().time
        start = clock()
        await exits.wait_for_sibling(str(tmp_path), 8)
        assert round(clock() - start) == seconds

    with exits.announcing_stop(str(tmp_path)):
        virtual.run(waits(8 + exits.CLOSE_S))
        monkeypatch.setattr(os, "getppid", os.getpid)
        virtual.run(waits(0))
    assert not [*tmp_path.iterdir()]
    (tmp_path / exits.STOPPING).write_text(str(os.getppid()))
    virtual.run(waits(0))


@pytest.mark.parametrize(
    ("groups", "files", "count"),
    [
        ("", {}, 8),
        ("0::/", {"cpu.max": "max 100000"}, 8),
        ("0::/", {"cpu.max": "10000 100000"}, 1),
        ("0::/", {"cpu.max": "1600000 100000"}, 8),
        ("0::/a/b", {"a/cpu.max": "250000 100000", "a/b/cpu.max": "400000 100000"}, 3),
        (
            "3:cpuset:/\n2:cpu,cpuacct:/pod",
            {"cpu/cpu.cfs_quota_us": "2000", "cpu/cpu.cfs_period_us": "1000"},
            2,
        ),
        ("2:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "1000"}, 8),
    ],
)
def test_only_the_cpus_that_the_process_may_use_count(tmp_path, monkeypatch, groups, files, count):
    """The lowest of its affinity and all quotas decides."""
    monkeypatch.setattr(os, "cpu_count", lambda: 64)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(8), raising=False)
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in {"proc/self/cgroup": groups, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert cpu_count(tmp_path) == count


def test_a_worker_waits_for_as_long_as_its_sibling_stores_outcomes(tmp_path):
    """Hypercorn would otherwise end the node's process."""

    async def story():
        waiting = asyncio.create_task(exits.wait_for_sibling(str(tmp_path), 8))
        for second in range(30):
            await asyncio.sleep(1)
            (touch,) = storing.listeners
            os.utime(tmp_path / exits.STOPPING, (0, 0))
            touch()
            assert (tmp_path / exits.STOPPING).stat().st_mtime > 0
            os.utime(
                tmp_path / exits.STOPPING, (second, second)
            )  # Virtual time outruns the disk's.
        assert not waiting.done()
        await asyncio.wait_for(waiting, 2 * storing.STALLED_S + 1)

    with exits.announcing_stop(str(tmp_path)):
        virtual.run(story())
