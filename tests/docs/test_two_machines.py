"""The guide "Two machines", with a folder and ports of loopback for each machine."""

import re
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from os import environ
from pathlib import Path

import httpx
import pytest

from raftoral import Client
from raftoral.transport.unix import socket_of
from tests.docs.check import ROOT, blocks_of
from tests.ports import next_port
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.processes]

CERTIFICATES, SERVICE, UNIT, CHECKS, ACTIVATE = blocks_of(ROOT / "docs/operate/two-machines.md")
BIN = Path(sys.executable).parent
MACHINES = (1, 2, 3)


class Machines:
    """Runs the guide's commands in a new project."""

    def __init__(self, folder):
        self.project, self.processes = folder / "shop", {}
        self._peers = {each: next_port() for each in MACHINES}
        self._web = {each: next_port() for each in MACHINES}
        self.http = httpx.Client(timeout=60)
        subprocess.run([BIN / "raftoral", "init", self.project], check=True, capture_output=True)

    def _spawn(self, machine, script, output):
        for pattern, local in (
            (r"10\.0\.0\.(\d):7400", lambda found: f"127.0.0.1:{self._peers[int(found[1])]}"),
            (r"10\.0\.0\.\d", "127.0.0.1"),
            (r":7480\b", f":{self._web[machine]}"),
            ("/etc/raftoral", "certs"),
            ("/data/node|/var/lib/raftoral/node", f"./disk{machine}/node"),
            ("/opt/raftoral/bin/", "exec "),
            ("uvicorn", f"exec uvicorn --port {self._web[machine]}"),
        ):
            script = re.sub(pattern, local, script)
        return subprocess.Popen(
            ["bash", "-ec", script],
            cwd=self.project,
            env={**environ, "PATH": f"{BIN}:{environ['PATH']}"},
            stdout=output,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def passes(self, command, *expected):
        """Return whether a command succeeds on the first machine, and prints these lines."""
        process = self._spawn(1, command, subprocess.PIPE)
        print(printed := process.communicate()[0])
        return process.returncode == 0 and {*expected} <= {*printed.splitlines()}

    def start(self, machine, *, alone=False):
        """Start a machine's service, and wait for its probe."""
        own, join, serve = (command for (command,) in SERVICE.commands())
        own = own.replace("node-1", f"node-{machine}").replace("0.0.1", f"0.0.{machine}")
        # A node without settings would listen on the default port, which a parallel test may hold.
        free_port = f"export RAFTORAL_LISTEN=127.0.0.1:{next_port()}"
        script = f"{free_port}\n{serve}" if alone else f"{own}\n{join}\n{serve}"
        if machine == 3:
            script = re.search("ExecStart=(.*)", UNIT.text.replace("\\\n", ""))[1]
        (self.project / f"disk{machine}").mkdir(exist_ok=True)
        log = self.project / f"{machine}.log"
        with log.open("a") as output:
            process = self.processes[machine] = self._spawn(machine, script, output)

        def is_ready():
            assert process.poll() is None, log.read_text()
            with suppress(httpx.TransportError):
                return self.http.get(f"{self.api(machine)}/readyz").is_success

        until(is_ready, 120)

    def api(self, machine):
        """Return the URL of a machine's API."""
        return f"http://127.0.0.1:{self._web[machine]}{'' if machine == 3 else '/raftoral'}"

    def restart(self, machine):
        """Stop a service cleanly, and start it."""
        self.processes[machine].terminate()
        self.processes[machine].wait(60)
        self.start(machine)

    def kill(self, machine):
        """End a service at once."""
        self.processes[machine].kill()
        self.processes[machine].wait()


@pytest.fixture
def machines(tmp_path):
    """Return machines on which the guide has turned one node with a live run into three."""
    machines = Machines(tmp_path)
    try:
        machines.start(1, alone=True)
        with Client(f"unix:{socket_of(machines.project / 'disk1/node')}") as first:
            first.start("trial", "ann", id="early")
        assert machines.passes("raftoral tokens create --scope all --node /data/node >token")
        assert all(machines.passes(*each) for each in CERTIFICATES.commands())
        machines.restart(1)
        machines.start(2)
        machines.start(3)
        yield machines
    finally:
        machines.http.close()
        for each in machines.processes:
            machines.kill(each)


def client_of(machines):
    """Return a client that tries the storage-only node first."""
    token = (machines.project / "token").read_text().strip()
    return Client([*map(machines.api, (3, 2, 1))], token=token, patience=30)


def subscribe(client, run_id):
    """Bring a trial to its end."""
    client.signal(run_id, "subscribed", "gold")
    assert client.wait(run_id, timeout=60).status == "completed"


@pytest.mark.release
def test_the_cluster_is_healthy_and_survives_a_lost_disk_and_a_release_meanwhile(machines):
    """Every block of the page runs."""
    for lines in CHECKS.commands():
        until(lambda lines=lines: machines.passes(*lines), 120)
    assert machines.passes("raftoral nodes --node /data/node | grep 'node-3.*storage-only'")
    with client_of(machines) as client:
        assert "\nraftoral_storage_only 1.0" in client.metrics()
        machines.kill(2)
        shutil.rmtree(machines.project / "disk2")
        subscribe(client, "early")
        code = machines.project / "shop/workflows.py"
        code.write_text(re.sub("@durable.*", "@durable(version=2)", code.read_text()))
        machines.restart(1)
        assert client.show(client.start("trial", "bob", id="before").id).version == 1
        assert machines.passes(*ACTIVATE.commands()[0])
        until(lambda: "raftoral.audit" in (machines.project / "1.log").read_text())
        assert client.show(client.start("trial", "cy", id="after").id).version == 2
        machines.start(2)
        machines.kill(1)
        subscribe(client, "before")
        subscribe(client, "after")


@pytest.mark.release
def test_no_call_fails_in_a_rolling_restart_that_waits_only_for_the_probes(machines):
    """Each node follows each other one."""
    is_over = threading.Event()

    def call():
        count = 0
        with client_of(machines) as client:
            while not is_over.wait(0.05):
                subscribe(client, client.start("trial", "dee").id)
                count += 1
        return count

    with ThreadPoolExecutor() as pool:
        calling = pool.submit(call)
        try:
            for machine in (1, 2, 3, 1, 3, 2, 1):
                machines.restart(machine)
        finally:
            is_over.set()
        print(f"{calling.result()} runs")
        assert calling.result() > 0
