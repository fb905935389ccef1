"""The examples in `deploy` work: real processes with the commands and the environment that the files name.

Each container or machine is a process with a loopback address of its own, which stands for its host name, for
all its addresses, and for its own loopback.
"""

from __future__ import annotations

import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
import zipfile
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any
from urllib.error import HTTPError, URLError
from urllib.request import urlopen

import pytest
import yaml

from raftoral import BlockingNode, Client
from raftoral.cli import main
from raftoral.runtime.settings import find
from tests.cli.deployments import DEPLOY, Here, Machine, begin, image, kubernetes, manifest
from tests.ports import own_network

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


pytestmark = pytest.mark.processes


def compose() -> list[Machine]:
    """Return the containers of `compose.yaml`, in the order in which they start."""
    command, variables = image()
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    return [
        Machine(
            host,
            command,
            variables | each["environment"],
            each["healthcheck"]["test"][1:],
            float(each["stop_grace_period"].removesuffix("s")),
        )
        for host, each in services.items()
    ]


def systemd() -> list[Machine]:
    """Return the three machines with `raftoral.service`."""
    lines = (DEPLOY / "raftoral.service").read_text().splitlines()
    entries = [line.split("=", 1) for line in lines if "=" in line and line[0] != "#"]
    given: dict[str, Any] = dict(entries)
    own = dict(value.split("=", 1) for key, value in entries if key == "Environment")
    return [
        Machine(
            host,
            shlex.split(given["ExecStart"]),
            {name: value.replace("%H", host) for name, value in own.items()},
            compose()[0].probe,
            float(given["TimeoutStopSec"]),
        )
        for host in ("a.example", "b.example", "c.example")
    ]


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    """What ends with the test."""
    with ExitStack() as made:
        yield made


@pytest.mark.release
@pytest.mark.parametrize("example", [compose, kubernetes])
def test_an_example_starts_a_cluster_and_stops_a_node(
    example: Any, tmp_path: Path, stack: ExitStack
) -> None:
    """All start in their order, the last one is stopped first, and a run ends meanwhile.

    In Kubernetes it comes back, as in an update, which goes on when the node is ready.
    """
    machines = example()
    here = Here(machines, tmp_path, f"127.{own_network()}.{len(example.__name__)}")
    assert not here.is_ready(machines[-1])
    processes = [begin(here, machine, stack) for machine in machines]
    for machine in machines:
        here.wait(machine)
    with Client([here.url(each) for each in machines]) as client:
        processes[-1].send_signal(signal.SIGTERM)
        assert client.run("hello", "you", id="h-1") == "hello you"
        assert processes[-1].wait(60) == 0
        if example is kubernetes:
            begin(here, machines[-1], stack)
            here.wait(machines[-1])
        assert here.is_ready(machines[0])
        assert len(client.nodes()) == 3
    if example is kubernetes:
        guides = (DEPLOY.parent / f"docs/operate/kubernetes{each}.md" for each in ("", "-backups"))
        page = "".join(each.read_text() for each in guides)
        lines = re.findall(r"^\$ kubectl exec orders-0 -- (.*)$", page, re.MULTILINE)
        assert len(lines) == 4
        for line in lines:
            here.execute(machines[0], shlex.split(line))


def test_alerts_select_series_that_exist():
    """A histogram has none under its bare name."""
    with BlockingNode(data=":memory:", listen="127.0.0.1:0", groups=1) as node:
        families = re.findall(r"^# TYPE (\w+) (\w+)", node.metrics(), re.MULTILINE)
    series = {name + "_bucket" * (kind == "histogram") for name, kind in families}
    pages = (DEPLOY.parent / f"docs/{each}/monitoring.md" for each in ("operate", "reference"))
    tables = [each.read_text().partition("| alert on |")[2].partition("\n\n")[0] for each in pages]
    for alerts in (*tables, (DEPLOY / "chart/alerts.yaml").read_text()):
        assert set() < {*re.findall(r"raftoral_\w+", alerts)} <= series


def test_clients_and_prometheus_reach_the_api_but_not_the_peers():
    """The listener, the container's port, the Service and the policy agree."""
    objects = manifest()
    pod = objects["StatefulSet", "orders"]["spec"]["template"]
    api = objects["Service", "orders-api"]["spec"]
    (port,) = [each["port"] for each in api["ports"]]
    assert api["selector"] == pod["metadata"]["labels"]
    assert kubernetes()[0].environment["RAFTORAL_HTTP"] == f"0.0.0.0:{port}"
    assert {"name": "http", "containerPort": port} in pod["spec"]["containers"][0]["ports"]
    rules = objects["NetworkPolicy", "orders"]["spec"]["ingress"]
    sources = {each["port"]: rule["from"] for rule in rules for each in rule["ports"]}
    assert sources[7400] == [{"podSelector": {"matchLabels": pod["metadata"]["labels"]}}]
    assert [[*each] for each in sources[port]] == [["podSelector"], ["namespaceSelector"]]


@pytest.mark.release
def test_the_image_has_the_package_of_this_clone_and_the_application(tmp_path: Path) -> None:
    """Both documented builds use the root as context, and what is copied from there builds the package."""
    root = DEPLOY.parent
    build = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["x-node"]["build"]
    assert build == {"context": "..", "dockerfile": "deploy/Dockerfile"}
    assert (
        "docker build -f deploy/Dockerfile -t orders:1 .\n"
        in (root / "docs/operate/kubernetes.md").read_text()
    )
    text, kept = (DEPLOY / "Dockerfile").read_text(), (root / ".dockerignore").read_text().split()
    (target,) = {*re.findall(r"^COPY \. /(.*)$", text, re.MULTILINE)}
    patterns = [each[1:] for each in kept if each.startswith("!")]
    for source in (path.relative_to(root) for each in patterns for path in root.glob(each)):
        (copy := tmp_path / target / source).parent.mkdir(exist_ok=True)
        if (root / source).is_dir():
            shutil.copytree(root / source, copy, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(root / source, copy)
    (project,) = re.findall(r"pip install --no-cache-dir --prefix /installed /(\S+)", text)
    command = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(tmp_path)]
    subprocess.run(command, cwd=tmp_path / project, check=True)
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        needed = {"raftoral/_assets/grammar/rwf.tables", "raftoral_repl/app.py"}
        assert needed <= {*wheel.namelist()}
    (home,) = re.findall(r"^WORKDIR /(.*)$", text, re.MULTILINE)
    assert (tmp_path / home / image()[1]["RAFTORAL_APP"].partition(":")[0]).is_file()


@pytest.mark.release
def test_a_service_waits_for_the_machines_that_its_file_names(
    tmp_path: Path, stack: ExitStack
) -> None:
    """The unit, the file and the certificates fit together; the first machine says whom it needs."""
    machines = systemd()
    here = Here(machines, tmp_path, f"127.{own_network()}.1")
    here.certify()
    process = begin(here, machines[0], stack)
    waits = ""
    while "there is no cluster yet, and 3 nodes are needed to bootstrap it" not in waits:
        assert process.poll() is None
        time.sleep(0.05)
        try:
            urlopen(f"{here.url(machines[0])}/readyz").close()
        except HTTPError as error:
            with error:
                waits = error.read().decode()
        except URLError:
            pass
    process.send_signal(signal.SIGTERM)
    assert process.wait(60) == 0


@pytest.mark.sampled
@pytest.mark.parametrize("example", [compose, kubernetes, systemd])
def test_all_nodes_of_an_example_have_the_same_settings_but_their_address(example: Any) -> None:
    """So any of them can begin, and each has time to end its activities."""
    seen = []
    for machine in example():
        given = {"config": str(DEPLOY / "raftoral.toml")} if example is systemd else {}
        found = {each.setting.name: each.value for each in find(given, machine.environment)}
        assert found["stop_grace"] is None
        assert machine.grace_s >= 60
        assert found["advertise"] in found["join"]
        assert found["expect"] == len(found["join"]) == len(example())
        seen.append({**found, "advertise": "", "name": "", "zone": ""})
    assert all(each == seen[0] for each in seen)


def test_the_example_has_the_dockerfile_of_a_new_project(tmp_path):
    """Only the application differs, and perhaps the version of Python."""
    assert main(["init", str(tmp_path / "shop")]) == 0
    shared = (tmp_path / "shop/Dockerfile").read_text().partition("shop.app:registry")[0]
    shared = shared.replace(" /src/vendor/*.whl", "")
    ours = (DEPLOY.parent / ".python-version").read_text().strip()
    shared = re.sub(r"python:[\d.]+", f"python:{ours}", shared)
    assert f"{shared}app.py:registry\n" in (DEPLOY / "Dockerfile").read_text()


def test_init_tells_an_existing_project_what_it_needs(tmp_path, capsys):
    """As after `uv init`."""
    (tmp_path / "pyproject.toml").touch()
    assert main(["init", str(tmp_path)]) == 2
    assert "[tool.raftoral]" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("token", "event", "code", "output"),
    [
        ("t", "push", 0, "--fetch"),
        ("", "pull_request", 0, "::warning::"),
        ("", "push", 1, "no secret"),
    ],
)
def test_only_a_pull_request_may_lack_the_token_of_the_ci_job(tmp_path, token, event, code, output):
    """Dependabot and forks do not get the repository's secrets."""
    main(["init", str(tmp_path / "shop")])
    jobs = yaml.safe_load((tmp_path / "shop/.github/workflows/ci.yml").read_text())["jobs"]
    script = jobs["check"]["steps"][-1]["run"].replace("raftoral ", "echo ")
    env = {"RAFTORAL_TOKEN": token, "GITHUB_EVENT_NAME": event}
    done = subprocess.run(
        ["/bin/sh", "-ec", script], env=env, capture_output=True, text=True, check=False
    )
    assert (done.returncode, output in done.stdout) == (code, True)
