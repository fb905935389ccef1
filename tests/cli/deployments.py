"""The helpers of `test_deployments.py` that other tests use too."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import httpx2
import yaml

from raftoral.security.certificates import create_authority, issue

if TYPE_CHECKING:
    from collections.abc import Sequence

DEPLOY = Path(__file__).parents[2] / "deploy"


class Machine(NamedTuple):
    """A container or a machine: its name, what runs there, and the command that finds out whether it is ready."""

    host: str
    command: list[str]
    environment: dict[str, str]
    probe: list[str]
    grace_s: float


def image(folder: Path = DEPLOY) -> tuple[list[str], dict[str, str]]:
    """Return command and environment of the Dockerfile."""
    text = (folder / "Dockerfile").read_text().replace("\\\n", " ")
    (command,) = re.findall(r"^CMD (.*)$", text, re.MULTILINE)
    variables = " ".join(re.findall(r"^ENV (.*)$", text, re.MULTILINE))
    return yaml.safe_load(command), dict(each.split("=", 1) for each in shlex.split(variables))


def trusting_manifest() -> str:
    """Return `kubernetes.yaml` after the edit that it asks for."""
    text = (DEPLOY / "kubernetes.yaml").read_text()
    return re.sub(r'(RAFTORAL_INSECURE\n +value: )"false"', r'\1"true"', text)


def manifest() -> dict[tuple[str, str], Any]:
    """Return the objects of `kubernetes.yaml`, by kind and name."""
    return by_name(trusting_manifest())


def by_name(text: str) -> dict[tuple[str, str], Any]:
    """Return the objects of a manifest, by kind and name."""
    parts = yaml.safe_load_all(text)
    return {(each["kind"], each["metadata"]["name"]): each for each in parts}


def kubernetes(objects: Any = None, project: Path = DEPLOY) -> list[Machine]:
    """Return the pods of `kubernetes.yaml` or of other objects, in the order in which they start."""
    command, variables = image(project)
    named = {
        kind: each for (kind, name), each in (objects or manifest()).items() if name == "orders"
    }
    service, pods = named["Service"]["metadata"]["name"], named["StatefulSet"]["spec"]
    assert service == pods["serviceName"]
    labels = pods["template"]["metadata"]["labels"]
    assert labels == named["Service"]["spec"]["selector"] == pods["selector"]["matchLabels"]
    (container,) = pods["template"]["spec"]["containers"]
    machines = []
    for number in range(pods["replicas"]):
        name = f"{named['StatefulSet']['metadata']['name']}-{number}"
        own = dict(variables)
        downward = {
            "metadata.name": name,
            "metadata.labels['topology.kubernetes.io/zone']": f"zone-{number}",
            "requests.cpu": "1",
        }
        for each in container["env"]:
            given = each.get("value", "")
            for source in each.get("valueFrom", {}).values():
                given = downward[source.get("fieldPath") or source["resource"]]
            own[each["name"]] = re.sub(r"\$\((\w+)\)", lambda found: own[found[1]], given)  # noqa: B023
        probe = container["readinessProbe"]["exec"]["command"]
        grace_s = pods["template"]["spec"]["terminationGracePeriodSeconds"]
        machines.append(Machine(f"{name}.{service}", command, own, probe, grace_s))
    return machines


class Here:
    """Runs the machines of one example as processes."""

    def __init__(self, machines: Sequence[Machine], folder: Path, net: str) -> None:
        self.machines = machines
        self._folder = folder
        self._at = {each.host: f"{net}.{number}" for number, each in enumerate(machines, 1)}

    def url(self, machine: Machine) -> str:
        """Return where the node of a machine serves its API."""
        return f"http://{self._at[machine.host]}:7480"

    def _local(self, machine: Machine, text: str) -> str:
        """Return a text with the addresses and folders that stand for those of the machine."""
        for name in ("0.0.0.0", "127.0.0.1"):
            text = text.replace(name, self._at[machine.host])
        for host, address in self._at.items():
            text = text.replace(host, address)
        own = self._folder / machine.host
        for path in ("/data", "/var/lib/raftoral", "/etc/raftoral"):
            text = re.sub(rf"(?<![\w/]){path}\b", str(own), text)
        return text

    def start(self, machine: Machine) -> subprocess.Popen[bytes]:
        """Begin what runs there."""
        own = self._folder / machine.host
        own.mkdir(exist_ok=True)
        settings = self._local(machine, (DEPLOY / "raftoral.toml").read_text())
        (own / "raftoral.toml").write_text(settings)
        variables = {name: self._local(machine, text) for name, text in machine.environment.items()}
        variables["RAFTORAL_HTTP"] = f"{self._at[machine.host]}:7480"  # Its own loopback.
        variables["RAFTORAL_GROUPS"] = "1"  # All machines share the processors of this one.
        return subprocess.Popen(
            self._command(machine, machine.command), env=os.environ | variables, cwd=DEPLOY
        )

    def _command(self, machine: Machine, command: list[str]) -> list[str]:
        program, *rest = command
        python = {"python": [sys.executable], "raftoral": [sys.executable, "-m", "raftoral"]}
        python["uvicorn"] = [sys.executable, "-m", "uvicorn"]
        return [*python[Path(program).name], *(self._local(machine, each) for each in rest)]

    def execute(self, machine: Machine, command: list[str]) -> None:
        """Run a command in a container until it succeeds: `doctor` fails while a node catches up."""
        node = {"RAFTORAL_NODE": self._local(machine, machine.environment["RAFTORAL_NODE"])}
        until = time.monotonic() + 60
        while subprocess.run(
            self._command(machine, command), env=os.environ | node, check=False
        ).returncode:
            assert time.monotonic() < until, command

    def is_ready(self, machine: Machine) -> bool:
        """Ask with the command of the example."""
        probe = self._command(machine, machine.probe)
        return subprocess.run(probe, stderr=subprocess.DEVNULL, check=False).returncode == 0

    def wait(self, machine: Machine) -> None:
        """Wait until a node is ready."""
        until = time.monotonic() + 60
        while time.monotonic() < until:
            with suppress(httpx2.TransportError):
                if httpx2.get(f"{self.url(machine)}/readyz", trust_env=False).is_success:
                    return
            time.sleep(0.05)
        raise AssertionError(f"{machine.host} is not ready")

    def certify(self) -> None:
        """Give each machine its certificate."""
        now = datetime.now(UTC)
        create_authority(self._folder, "orders", now)
        for host, address in self._at.items():
            folder = issue(self._folder, host.partition(".")[0], [address], now)
            (self._folder / host).mkdir()
            folder.rename(self._folder / host / "tls")


def begin(here: Here, machine: Machine, stack: ExitStack) -> subprocess.Popen[bytes]:
    """Begin what runs on a machine, for as long as the test."""
    process = here.start(machine)
    stack.callback(process.wait)
    stack.callback(process.kill)
    return process
