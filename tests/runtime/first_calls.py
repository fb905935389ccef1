"""Makes the first call of each kind in a new process, and prints what the node's thread imports or builds for it."""

import asyncio
import sys
import threading
from pathlib import Path

from raftoral import Checkpoint, Flow, Node, ReceiveSignal, Registry, durable
from raftoral.interface.operations.definitions import Definition
from raftoral.runtime.execution.threads import NODE_THREAD

SOURCE = """
workflow gate version 1 (who: string) -> string {
  signal open(note: string)
  query name -> string = who
  await open as got
  return "{who}: {got.note}"
}
"""

OPTIONAL = {"raftoral.lang.compile", "raftoral.lang.ir", "cronsim", "zoneinfo", "difflib"}

DEPLOYER = """
import asyncio, sys
from raftoral import Node, Registry

async def main(data, seed, source):
    async with Node(Registry(), data=data, listen="127.0.0.1:0", join=[seed]) as node:
        await node.deploy(source)
        await asyncio.to_thread(sys.stdin.read)  # Ends with the parent.

asyncio.run(main(*sys.argv[1:]))
"""


@durable
def note() -> Flow[str]:
    """Wait for a signal."""
    yield from Checkpoint("n", 1)
    return (yield from ReceiveSignal("go", str))


async def use(node):
    """Use every feature that has code of its own to load."""
    for name, arguments, signal, payload in (
        ("note", [], "go", "a"),
        ("gate", ["a"], "open", {"note": "b"}),
    ):
        run = await node.start_run(name, arguments)
        await node.show(run.id)
        await node.list()
        await node.count("step")
        await run.signal(signal, payload)
        await run.result()
        await run.history()
        await (await node.fork(run.id, 1)).terminate()
    await node.query(run.id, "name")
    await node.list(where='status == "completed" and age < 1h')
    await node.count(where='workflow == "gate"')
    await node.attention()
    await node.put_schedule("nightly", "note", [], when="0 3 * * *", zone="Europe/Berlin")
    await node.missing([await node._perform(Definition("gate", 1))])
    await node.create_token("read")
    await node.definitions()
    await node.schemas()
    await node.status()
    await node.metrics()
    assert [part async for part in node.backup()]


async def follow(node, folder):
    """Have a second process join and deploy, and use the workflow once this one has loaded the evaluator."""
    await asyncio.to_thread("host".encode, "idna")  # asyncio loads this codec at its first connect.
    program = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        DEPLOYER,
        folder / "second",
        (await node.nodes())[0].address,
        SOURCE,
        stdin=asyncio.subprocess.PIPE,
    )
    try:
        while not hasattr(sys.modules.get("raftoral.lang.compile"), "decode_result"):
            assert program.returncode is None
            await asyncio.sleep(0.05)
        run = await node.start_run("gate", ["a"])
        await run.signal("open", {"note": "b"})
        assert await run.result() == "a: b"
    finally:
        program.kill()
        await program.wait()


async def main(folder, phase):
    """Deploy in the phase ``deploy``. The next process then meets a stored definition without having compiled one."""
    is_watching = False

    def audit(event, arguments):
        is_loading = event == "import" or (event == "open" and str(arguments[0]).endswith(".lark"))
        if is_watching and is_loading and threading.current_thread().name == NODE_THREAD:
            print(arguments[0])

    sys.addaudithook(audit)
    options = {"encryption": folder / "keys"} if (folder / "keys").exists() else {}
    async with Node(
        Registry(workflows=[note]), data=folder / "data", listen="127.0.0.1:0", groups=1, **options
    ) as node:
        is_watching = True
        if phase == "deploy":
            await node.deploy(SOURCE)
        elif phase == "python":
            run = await node.start_run("note", [])
            await run.signal("go", "a")
            await run.result()
            print(*{*sys.modules} & OPTIONAL)
        elif phase == "follow":
            await follow(node, folder)
        else:
            await use(node)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), sys.argv[2]))
