"""Has commit a8fbda7 write the stored data folders. Run it with the Python of that commit.

``python record_folders.py NAME`` writes ``NAME.tar.xz``, with a folder for each node:

- ``stopped``: one node that was stopped, and an export of each run.
- ``killed``: one node, killed by SIGKILL when the start of run ``last`` is committed and not applied.
- ``three``: three nodes, killed in the same way. ``n3`` was stopped before most runs started.

Each case of `app` runs twice: ``done-CASE`` to its end, and ``live-CASE`` until it waits.
"""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

import app
from raftoral.runtime.rhx import write_rhx

from raftoral import Node, RaftoralError
from raftoral.machines.execution import Execution
from raftoral.replay.history import decode


async def until(node, run_id, test):
    """Wait until a run exists and passes the test."""
    while True:
        try:
            if await test(await node.show(run_id)):
                return
        except RaftoralError:
            pass
        await asyncio.sleep(0.02)


async def cells(node, run_id):
    """Return the cells of a run."""
    events = map(decode, (await node.history(run_id)).events)
    return {event.path: event.value for event in events if type(event).__name__ == "Set"}


async def reach(node, run_id, how):
    """Bring a run to where it waits."""

    async def waits(view):
        return (await cells(node, view.id)).get("stage") == "waiting"

    await node.start_run("case", [how], id=run_id, request=run_id)
    if how == "mailbox":
        await node.signal(run_id, "early", "sent early", id="early")
    elif how == "update":
        await node.update(run_id, "add", 4, id="add")
    elif how == "retried":
        await node.wait(run_id)
        await node.retry(run_id)
    await until(node, run_id, waits)
    if how == "child":
        await until(node, f"{run_id}/0/kid", waits)


async def write(name, folder):
    """Write the folders, and what a8fbda7 showed of them."""
    nodes = []
    for number in range(3 if name == "three" else 1):
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            listen = f"127.0.0.1:{probe.getsockname()[1]}"
        more = {"join": [nodes[0].config.listen]} if nodes else {"groups": 2}
        data = folder / f"n{number + 1}"
        nodes.append(await Node(app.registry, data=data, listen=listen, **more).start())
    node = nodes[0]
    await asyncio.sleep(len(nodes) * 2 - 2)  # Until all vote.
    assert all(len(each.members) == len(nodes) for each in (await node.status()).groups)
    await node.deploy(app.RWF)
    await node.start_run("approval", ["a-1"], id="approval")
    if name == "three":
        await nodes[2].stop()
        await asyncio.sleep(5)
    await node.put_schedule("yearly", "case", ["plain"], when="0 3 1 7 *")
    await node.pause_schedule("yearly", reason="later")
    for how in app.CASES:
        await reach(node, f"live-{how}", how)
        await reach(node, done := f"done-{how}", how)
        if how == "callback":
            await node.complete_callback((await cells(node, done))["token"], "fine")
        else:
            await node.signal(f"{done}/0/kid" if how == "child" else done, "go")
        assert (await node.wait(done)).status == "completed"
    await node.fork("done-exception", (await node.show("live-exception")).events, new_id="fork")
    shown = {"cluster": (await node.status()).cluster, "runs": {}}
    shown["token"] = (await cells(node, "live-callback"))["token"]
    for each in [view.id for view in await node.list(limit=99)]:
        view, history = await node.show(each), await node.history(each)
        shown["runs"][each] = [view.status, view.result, view.started_at, len(history.events)]
        if name == "stopped" and "/" not in each:
            (folder / f"{each}.rhx").write_bytes(write_rhx(history))
    (folder / "shown.json").write_text(json.dumps(shown))
    if name != "stopped":
        apply = Execution.apply

        def apply_or_die(machine, index, at, command, txn):
            if b"\xa4last" in command:
                os.kill(os.getpid(), signal.SIGKILL)
            return apply(machine, index, at, command, txn)

        Execution.apply = apply_or_die
    await node.start_run("case", ["plain"], id="last")
    await node.stop()


if __name__ == "__main__":
    if len(sys.argv) > 2:
        asyncio.run(write(sys.argv[1], Path(sys.argv[2])))
    else:
        with TemporaryDirectory() as scratch:
            subprocess.run([sys.executable, __file__, sys.argv[1], scratch], check=False)
            assert Path(scratch, "shown.json").exists()
            with tarfile.open(Path(__file__).with_name(f"{sys.argv[1]}.tar.xz"), "x:xz") as archive:
                for path in sorted(Path(scratch).rglob("*")):
                    if not path.name.startswith("LOG"):  # RocksDB's own, with the machine's name.
                        archive.add(path, path.relative_to(scratch), recursive=False)
