"""Three servers of PostgreSQL under Patroni, with etcd and HAProxy. The settings that matter come from the guide."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx
import psycopg

from tests.docs.check import ROOT, blocks_of
from tests.frameworks.postgres import find_programs, unprivileged
from tests.harness.failover.servers import family_of, frozen, signal_all
from tests.ports import next_port
from tests.waiting import until

REQUIREMENT = "patroni[etcd3]==4.1.6"
PACKAGES = {"etcd": "etcd-server", "haproxy": "haproxy"}
NAMES = ("pg1", "pg2", "pg3")
PATIENCE_S = 180


def _find(program):
    return shutil.which(program, path=f"{os.environ['PATH']}{os.pathsep}/usr/sbin")


def _from_guide(title):
    blocks = blocks_of(ROOT / "docs/operate/patroni.md")
    return next(each.text for each in blocks if each.title == title)


class Patroni:
    """The servers. ``port`` is that of HAProxy, which leads to the primary."""

    def __init__(self, folder):
        self.port, self._etcd_port = next_port(), next_port()
        self._ports = {name: next_port() for name in NAMES}
        self._api_ports = {name: next_port() for name in NAMES}
        self._folder, self._as, self._processes = folder, unprivileged(folder), {}

    def install(self):
        """Install Patroni into the folder, and Debian's etcd and HAProxy if the machine lacks them."""
        if missing := [package for program, package in PACKAGES.items() if not _find(program)]:
            subprocess.run([ROOT / ".ci/install-programs", *missing], check=True)
        command = [sys.executable, "-m", "pip", "install", "--quiet", "--target"]
        subprocess.run([*command, self._folder / "packages", REQUIREMENT], check=True)

    def start(self):
        """Start everything, and wait for a primary with its standbys."""
        clients, peers = (f"http://127.0.0.1:{port}" for port in (self._etcd_port, next_port()))
        options = [f"--{each}-client-urls={clients}" for each in ("listen", "advertise")]
        options += [f"--{each}-peer-urls={peers}" for each in ("listen", "initial-advertise")]
        self._spawn("etcd", _find("etcd"), *options, f"--initial-cluster=default={peers}")
        router = _from_guide("haproxy.cfg").replace(":5000", f":{self.port}")
        for name in NAMES:
            address = f"127.0.0.1:{self._ports[name]} check port {self._api_ports[name]}"
            router = router.replace(f"{name}:5432 check port 8008", address)
            (self._folder / f"{name}.yml").write_text(json.dumps(self._settings(name)))
            self._start_member(name)
        assert {*re.findall(r"(\S+):\d+", router)} == {"127.0.0.1"}
        (self._folder / "haproxy.cfg").write_text(router)
        self._spawn("haproxy", _find("haproxy"), "-db", "-n", "500", "-f", "haproxy.cfg")
        self.wait_until_whole()

    def _settings(self, name):
        lines = (each.split(": ") for each in _from_guide("patronictl edit-config").splitlines())
        shared = {key: json.loads(value) for key, value in lines}
        shared |= {"ttl": 20, "loop_wait": 1, "retry_timeout": 5}  # So that the test is shorter.
        parameters = {"max_connections": 200, "wal_keep_size": "512MB"}
        shared["postgresql"] = {"use_pg_rewind": True, "parameters": parameters}
        api, server = (f"127.0.0.1:{ports[name]}" for ports in (self._api_ports, self._ports))
        return {
            "scope": "bank",
            "name": name,
            "restapi": {"listen": api, "connect_address": api},
            "etcd3": {"host": f"127.0.0.1:{self._etcd_port}"},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": shared, "initdb": [{"encoding": "UTF8"}, "no-locale", "no-sync"]},
            "postgresql": {
                "listen": server,
                "connect_address": server,
                "data_dir": str(self._folder / name),
                "bin_dir": str(find_programs()),
                "pgpass": str(self._folder / f"{name}.pgpass"),
                "authentication": {
                    "superuser": {"username": "test"},
                    "replication": {"username": "standby"},
                },
                "basebackup": [{"checkpoint": "fast"}, "no-sync"],
                "parameters": {"unix_socket_directories": "", "fsync": "off"},
                "pg_hba": [
                    f"host {each} all 127.0.0.1/32 trust" for each in ("all", "replication")
                ],
            },
        }

    def _spawn(self, name, *command):
        packages = f"{self._folder / 'packages'}{os.pathsep}{sysconfig.get_path('purelib')}"
        environment = {"PATH": os.environ["PATH"], "PYTHONPATH": packages}
        with (self._folder / f"{name}.log").open("a") as log:
            self._processes[name] = subprocess.Popen(
                command, stdout=log, stderr=log, env=environment, **self._as
            )

    def _start_member(self, name):
        # The environment's link to Python may lead through a home that the servers' user cannot enter.
        self._spawn(name, Path(sys.executable).resolve(), "-m", "patroni", f"{name}.yml")

    def _postmaster(self, name):
        """Return the id of a member's server, which runs in a session of its own; None if it is down."""
        with suppress(OSError, IndexError):
            pid = int((self._folder / name / "postmaster.pid").read_text().split()[0])
            if str(self._folder / name).encode() in Path(f"/proc/{pid}/cmdline").read_bytes():
                return pid
        return None

    def _kill(self, name):
        process = self._processes.pop(name)
        family = family_of(process.pid)
        if pid := self._postmaster(name):
            family += family_of(pid)
        signal_all(family, signal.SIGKILL)
        process.wait()

    def query(self, sql):
        """Execute a statement on the primary, and return its rows."""
        address = f"postgresql://test@127.0.0.1:{self.port}/postgres?connect_timeout=3"
        with psycopg.connect(address, autocommit=True) as connection:
            cursor = connection.execute(sql)
            return cursor.fetchall() if cursor.description else None

    def _primary(self):
        with suppress(psycopg.OperationalError):
            ((port, is_standby),) = self.query("select inet_server_port(), pg_is_in_recovery()")
            return not is_standby and next(name for name in NAMES if self._ports[name] == port)

    def _roles(self):
        for name, process in self._processes.items():
            assert process.poll() is None, (self._folder / f"{name}.log").read_text()[-3000:]
        with suppress(httpx.HTTPError, ValueError):
            members = self._api("GET", NAMES[0], "cluster").json().get("members", [])
            states = ("running", "streaming")
            return {each["role"]: each["name"] for each in members if each["state"] in states}
        return {}

    def _api(self, method, name, path, **body):
        url = f"http://127.0.0.1:{self._api_ports[name]}/{path}"
        return httpx.request(method, url, json=body or None, timeout=60, trust_env=False)

    def wait_until_whole(self):
        """Return the names of the primary and of its synchronous standby, once the third server follows too."""

        def whole():
            roles = self._roles()
            return len(roles) == len(NAMES) and self._primary() == roles.get("leader") and roles

        roles = until(whole, PATIENCE_S)
        return roles["leader"], roles["sync_standby"]

    def change_primary(self, way):
        """Cause a ``switchover``, or a failover after the primary and its Patroni are ``killed`` or ``frozen``."""
        primary, standby = self.wait_until_whole()

        def wait_for_successor():
            until(lambda: self._primary() not in (None, False, primary), PATIENCE_S)

        if way == "switchover":
            self._api("POST", primary, "switchover", leader=primary, candidate=standby)
            wait_for_successor()
        elif way == "killed":
            self._kill(primary)
            wait_for_successor()
            self._start_member(primary)
        else:  # After the thaw, the old primary accepts writes until its Patroni has noticed.
            with frozen(self._postmaster(primary)), frozen(self._processes[primary].pid):
                wait_for_successor()

    def close(self, logs):
        """End all processes, and copy their logs into a folder."""
        for name in [*self._processes]:
            self._kill(name)
            shutil.copy(self._folder / f"{name}.log", logs)


@contextmanager
def running_patroni(logs):
    """Install and run the servers."""
    with tempfile.TemporaryDirectory(prefix="patroni-") as folder:
        servers = Patroni(Path(folder))
        try:
            servers.install()
            servers.start()
            yield servers
        finally:
            servers.close(logs)
