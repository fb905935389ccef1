"""`raftoral worker` and `raftoral workers`, and what the other commands and the console say of a real worker."""

import os
import subprocess
import sys

import httpx
import pytest

from raftoral import BlockingNode, Registry
from raftoral.cli import main
from tests.waiting import until

APP = """
import time
from raftoral import activity

@activity("pages.render")
def render(seconds: int) -> str:
    time.sleep(seconds)
    return "image"
"""
SOURCE = """
activity pages.render(seconds: int) -> string timeout 1h idempotent
workflow book version 1 (seconds: int) -> string {
  compute image = pages.render(seconds)
  return image
}
"""


@pytest.fixture
def command(tmp_path, monkeypatch, capsys):
    """Return a function that runs a command in an empty folder, and returns its output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("raftoral.cli.shared.logs.set_up", lambda _: None)

    def run(line, code=0):
        actual, output = main(line.split()), " ".join("".join(capsys.readouterr()).split())
        assert actual == code, output
        return output

    return run


def test_a_worker_needs_an_application(command):
    """The message names both ways to give it."""
    assert "with --app, or with `app` in [tool.raftoral]" in command("worker", 2)


@pytest.mark.release
@pytest.mark.processes
def test_the_life_of_a_worker_in_a_project(command, tmp_path):
    """It finds its code and its node without an argument. Its stop cuts off a thread, whose step then waits."""
    for name, text in {
        "pyproject.toml": '[tool.raftoral]\napp = "pages.py"',
        "pages.py": APP,
        "book.rwf": SOURCE,
        "wrong.rwf": SOURCE.replace("string", "int"),
    }.items():
        (tmp_path / name).write_text(text)
    variables = {"RAFTORAL_NAME": "<b>gpu", "RAFTORAL_SLOTS": "1", "RAFTORAL_STOP_GRACE": "0.1"}
    where = {"data": tmp_path / "data", "listen": "127.0.0.1:0", "http": "127.0.0.1:0"}
    with (
        BlockingNode(Registry(), groups=1, trust="user", **where) as node,
        subprocess.Popen(
            [sys.executable, "-m", "raftoral", "worker"], env=os.environ | variables
        ) as worker,
    ):
        try:
            until(lambda: worker.poll() is not None or node.workers().takers)
            refusal = "REFUSED book version 1 does not match the activities of worker <b>gpu"
            assert refusal in command("deploy wrong.rwf --dry-run", 1)
            assert "warning" not in command("deploy book.rwf")
            node.start("book", 600, id="a")
            until(lambda: node.workers().activities[0].running)
            node.start("book", 600, id="b")
            until(lambda: "waiting for a worker (the only slot is busy)" in command("show b"))
            assert "running on <b>gpu" in command("show a")
            assert command("workers").lower() == (
                "activity takers slots running waiting pages.render 1 1 1 1 "
                "taker state slots running <b>gpu ready 1 1"
            )
            assert "is running on &lt;b&gt;gpu" in httpx.get(f"{node.url}/runs/a", timeout=60).text
            assert (
                "<td>&lt;b&gt;gpu</td><td>ready</td>"
                in httpx.get(f"{node.url}/cluster", timeout=60).text
            )
            assert "first stop all workers" in command("workers forget pages.render", 2)
            worker.terminate()
            assert worker.wait(60) == 0
        finally:
            worker.kill()
        until(lambda: "(none connected)" in command("show a"))
        assert "warning: no worker is connected for pages.render" in command("deploy book.rwf")
        assert "no worker has offered" in command("workers forget pages.rendr", 3)
        command("workers forget pages.render")
        assert node.wait("b", timeout=60, or_parked=True).status == "parked"
