"""The end of a process is a stop of its node: it fails no step, and no step blocks it."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
import threading

import pytest

from raftoral import Compute, Flow, Node, Registry, activity, durable
from raftoral.runtime.execution.threads import DaemonPool

APP = """
import asyncio, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from raftoral import BlockingNode, Compute, Flow, Registry, activity, durable

FIRST = sys.argv[1] == "first"
began = threading.Semaphore(0)

def until_exit():
    began.release()
    while FIRST and threading.main_thread().is_alive():
        time.sleep(0.01)

@activity("plain")
def plain() -> str:
    until_exit()
    return sys.argv[1]

@activity("lookup")
async def lookup() -> str:
    await asyncio.to_thread(until_exit)
    return await asyncio.to_thread(str, sys.argv[1])

@activity("pooled", idempotent=True)
def pooled() -> str:
    print("pooled", flush=True)
    until_exit()
    try:
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(str, sys.argv[1]).result()
    except RuntimeError as error:
        raise OSError("wrapped by a library") from error

@activity("endless", idempotent=True)
def endless() -> str:
    began.release()
    time.sleep(3600 if FIRST else 0)
    return sys.argv[1]

@durable
def twice(name: str) -> Flow[list[str]]:
    return [(yield from Compute("one", name)), (yield from Compute("two", name))]

NAMES = sys.argv[3:]
registry = Registry(workflows=[twice], activities=[plain, lookup, pooled, endless])
node = BlockingNode(registry, data="data", listen="127.0.0.1:0", groups=1, stop_grace=2).start()
runs = [node.start(twice, name, id=name) for name in NAMES]

def report():
    for name in NAMES:
        view = node.wait(name, 30, or_parked=FIRST)
        print(name, view.status, view.result or "", flush=True)

if FIRST:
    for _ in NAMES:
        began.acquire()
if sys.argv[2] == "thread":
    threading.Thread(target=report).start()
elif not FIRST:
    report()
"""


def output(folder, *args):
    (folder / "app.py").write_text(APP)
    command = [sys.executable, "app.py", *args]
    done = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=90, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


@pytest.mark.release
@pytest.mark.processes
def test_an_exit_settles_what_ends_in_time_and_leaves_the_rest_to_the_next_process(tmp_path):
    names = ["plain", "lookup", "pooled", "endless"]
    assert output(tmp_path, "first", "main", *names) == ["pooled"]
    ends = dict(
        re.findall(
            r"(\w+) completed \['(\w+)'", "\n".join(output(tmp_path, "next", "main", *names))
        )
    )
    assert ends == {"plain": "first", "lookup": "first", "pooled": "next", "endless": "next"}


@pytest.mark.release
@pytest.mark.processes
def test_other_threads_use_the_node_after_the_main_thread_has_returned(tmp_path):
    lines = output(tmp_path, "first", "thread", "plain", "lookup", "pooled")
    assert sorted(line.strip() for line in lines) == [
        "lookup completed ['first', 'first']",
        "plain completed ['first', 'first']",
        "pooled",  # Attempted once: it cannot succeed in this process.
        "pooled parked",
    ]
    assert "pooled completed ['next', 'next']" in output(tmp_path, "next", "main", "pooled")


@activity("finishing")
async def finishing() -> None:
    EVENTS.append("began")
    await asyncio.sleep(0.2)
    EVENTS.append("ended")


@durable
def finish() -> Flow[None]:
    yield from Compute("one", finishing)
    yield from Compute("two", finishing)


EVENTS: list[str] = []


def test_a_node_without_a_data_folder_gives_its_activities_the_grace_time():
    async def main():
        async with Node(
            Registry(workflows=[finish], activities=[finishing]),
            data=":memory:",
            listen="127.0.0.1:0",
            groups=1,
        ) as node:
            await node.start(finish)
            while not EVENTS:  # noqa: ASYNC110
                await asyncio.sleep(0.005)

    asyncio.run(main())
    assert EVENTS in (["began", "ended"], ["began", "ended"] * 2)


def test_a_pool_grows_to_its_size_and_cancels_what_waits():
    pool, release, together = DaemonPool(3, "test"), threading.Event(), threading.Barrier(4)

    def work():
        together.wait(10)
        release.wait(10)
        return threading.current_thread().daemon

    futures = [pool.submit(work) for _ in range(5)]
    together.wait(10)
    pool.shutdown(wait=False, cancel_futures=True)
    release.set()
    pool.shutdown()
    assert [each.cancelled() or each.result() for each in futures] == [True] * 5
    assert [each.cancelled() for each in futures] == [False] * 3 + [True] * 2
