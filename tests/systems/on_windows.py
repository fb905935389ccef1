"""Uses all but a node in the current folder, in a process that imitates Windows. Argument: the URL of a node."""

import asyncio
import io
import pkgutil
import shutil
import sys
from contextlib import redirect_stderr, redirect_stdout
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.systems import imitate

ROOT = Path(__file__).parents[2]


def command(line, code=0):
    """Run a command, expect this exit code, and return its output."""
    from raftoral import cli

    out = io.TextIOWrapper(io.BytesIO(), "utf-8")
    with redirect_stdout(out), redirect_stderr(out):
        found = cli.main(line.split())
    out.seek(0)
    text = out.read()
    assert found == code, f"{line}: {found}: {text}"
    return text


def imports():
    """Import every module. Those of Django need a project."""
    for package in map(import_module, ("raftoral", "raftoral_repl")):
        for each in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if each.name == "raftoral.storage.rocks" and not find_spec("rocksdict"):
                continue
            if not each.name.startswith("raftoral.django.") and "__main__" not in each.name:
                import_module(each.name)


def clients(url):
    """Use a remote node."""
    from raftoral import AsyncClient, Client

    async def run():
        async with AsyncClient(url) as client:
            return await client.run("keep", 2)

    with Client(url) as client:
        assert client.run("keep", 1, id="k") == 1
    assert asyncio.run(run()) == 2
    Path("one.rwf").write_text("workflow one version 1 () -> int {\n  return 1\n}\n")
    for line in ("deploy one.rwf", "status", "list", "show k", "history k", "backup b.rbk"):
        assert command(f"{line} --node {url}")


def offline():
    """Use the commands that need no node, the debugger, and `raftoral.testing`."""
    from raftoral import testing
    from raftoral.system import platforms
    from tests.api.paths import keep

    Path("script.rdb").write_text("continue\nwhere\n")
    for line in (
        *(f"{name} approval.rwf" for name in ("check", "test", "fmt", "graph")),
        *("lint order.py", "config", "certs init", "certs issue n1"),
        *(
            "keys create keys.json",
            "keys rotate keys.json",
            "debug approval.rwf --script script.rdb",
        ),
    ):
        command(line)
    assert not Path(platforms.LOCK_FILE).exists()
    sys.stdin = io.StringIO("where\nquit\n")
    assert command("repl --demo --lines")
    assert testing.crash_at_every_event(keep, 3).result == 3
    assert platforms.split_words(r'"a b" C:\runs\a.rhx') == ["a b", r"C:\runs\a.rhx"]
    assert platforms.join_words(["repl", r"a b\c.rhx"]) == r'repl "a b\c.rhx"'
    with pytest.raises(KeyboardInterrupt):
        platforms.interrupt()


def refusals():
    """Each way to a node or its folder is refused with the reason, and leaves nothing behind."""
    from raftoral import BlockingNode, Client, UsageError

    for attempt in (
        lambda: BlockingNode().start(),
        lambda: BlockingNode(data="data").start(),
        lambda: Client("unix:node.sock"),
    ):
        with pytest.raises(UsageError, match="not available on Windows"):
            attempt()
    before = {*Path().iterdir()}
    for line in (
        "start --data data",
        "dev approval.rwf",
        "demo",
        "restore b.rbk --data data",
        "status --node certs",
    ):
        assert "not available on Windows" in command(line, 2)
    assert {*Path().iterdir()} == before
    assert not Path("data").exists()


if __name__ == "__main__":
    imitate.windows()
    for name in ("approval.rwf", "order.py"):
        shutil.copy(ROOT / "workflows" / name, name)
    imports()
    clients(sys.argv[1])
    offline()
    refusals()
