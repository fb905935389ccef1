"""The helpers of `test_django_guide.py` that other tests use too."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from raftoral import Client, RaftoralError
from raftoral.transport import unix
from tests.docs.check import ROOT, blocks_of
from tests.harness.bench.processes import free_port
from tests.waiting import until

BLOCKS = blocks_of(ROOT / "docs/integrate/django.md")

FILES = [block for block in BLOCKS if block.title]


class Site:
    """A new project with the app `shop`, and its processes."""

    def __init__(self, folder):
        self.folder, self.web, self._servers = folder, f"127.0.0.1:{free_port()}", []
        self.env = {
            **os.environ,
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(folder),
            "XDG_RUNTIME_DIR": str(folder),
            "RAFTORAL_LISTEN": f"127.0.0.1:{free_port()}",
            "GUNICORN_CMD_ARGS": f"--bind {self.web}",
        }
        self.run("django-admin startproject mysite . && django-admin startapp shop")

    def add(self, name, text):
        """Append to a file."""
        (self.folder / name).parent.mkdir(exist_ok=True)
        with (self.folder / name).open("a") as file:
            file.write(f"\n\n{text}")

    def edit(self, name, old, new):
        """Change a file."""
        text = (self.folder / name).read_text()
        assert old in text
        (self.folder / name).write_text(text.replace(old, new))

    def run(self, command, check=True):
        """Run a command to its end, and return its output."""
        done = subprocess.run(
            command, shell=True, cwd=self.folder, env=self.env, capture_output=True, text=True
        )
        assert done.returncode == 0 or not check, f"{command}\n{done.stdout}{done.stderr}"
        return (done.stdout + done.stderr).strip()

    def start(self, command):
        """Start a server."""
        with (self.folder / "server.log").open("a") as log:
            server = subprocess.Popen(
                f"exec {command.rstrip(' &')}",
                shell=True, cwd=self.folder, env=self.env, stdout=log, stderr=log, process_group=0,
            )  # fmt: skip
        self._servers.append(server)
        return server

    def serve(self, command):
        """Start a server, and wait for its node."""
        server = self.start(command)
        until(lambda: server.poll() is not None or self.is_ready())
        assert server.poll() is None
        return server

    def is_ready(self):
        """Return whether the node has started. Its socket is served before it has deployed its workflows."""
        if not unix.is_served(self.socket):
            return False
        with suppress(RaftoralError), Client(f"unix:{self.socket}", patience=1) as client:
            return not client.status().waiting
        return False

    @property
    def socket(self):
        """The node's socket."""
        return unix.socket_of(self.folder / "data")

    def holder(self):
        """Return the process that is the node."""
        return (self.folder / "data/lock").read_text().partition("\n")[0]

    def close(self):
        """Kill the servers, and show their log to a test that failed."""
        for server in self._servers:
            with suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
            server.wait()


@pytest.fixture
def site(tmp_path):
    """Return an empty project."""
    made = Site(tmp_path)
    yield made
    made.close()
