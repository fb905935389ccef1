"""`make chart`: a real Kubernetes API server on loopback validates what the Helm chart renders.

It needs helm, kubectl, kube-apiserver, kube-controller-manager and etcd. No kubelet runs, so no pod starts. The kinds
of cert-manager and the Prometheus Operator are declared without their schemas.
"""

import json
import os
import re
import secrets
import shutil
import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import httpx
import pytest
import yaml

from raftoral import Client
from raftoral.cli import main
from raftoral.security.certificates import create_authority, issue
from tests.cli.deployments import DEPLOY, Here, begin, by_name, image, kubernetes, trusting_manifest
from tests.waiting import until

CHART, MANIFEST = DEPLOY / "chart", DEPLOY / "kubernetes.yaml"
RELEASED = Path(__file__).with_name("kubernetes-0.5.0.yaml")
HEADER = """\
# Three nodes in Kubernetes: build the image `orders:1` from the Dockerfile, then `kubectl apply -f kubernetes.yaml`.
# `make chart REWRITE=1` renders this file from the chart's defaults.
# The nodes have no TLS, so they refuse to start until you set RAFTORAL_INSECURE below to "true". Do that only if your
# network enforces the NetworkPolicy, or you trust every pod. For TLS, use the chart.
"""
CUSTOM_KINDS = {
    "Certificate": "cert-manager.io",
    "PodMonitor": "monitoring.coreos.com",
    "PrometheusRule": "monitoring.coreos.com",
}
EVERYTHING = yaml.safe_load("""
replicas: 5
web: {port: 8000}
networkPolicy: {webFrom: [{namespaceSelector: {}}]}
imagePullSecrets: [{name: pull}]
serviceAccountName: orders
storage: {size: 1Ti, className: fast}
backups: {claimName: offsite}
resources: {limits: {cpu: 4, memory: 8Gi}}
user: 1000680000
nodeSelector: {pool: stateful}
tolerations: [{key: stateful, operator: Exists}]
podAnnotations: {note: "a: b # {{ c }}"}
env: [{name: RAFTORAL_LISTEN, value: "[::]:7400"}, {name: RAFTORAL_ZONE, value: a}]
envFrom: [{secretRef: {name: database}}]
volumes: [{name: scratch, emptyDir: {}}]
volumeMounts: [{name: scratch, mountPath: /scratch}]
tls: {enabled: true, issuerRef: {name: orders-ca}}
encryption: {secretName: orders-keys}
workers: {enabled: true, tokenSecretName: work, image: 'gpu:1', nodeSelector: {gpu: large}, tolerations: []}
monitoring: {enabled: true, tokenSecretName: metrics, labels: {release: prometheus}}
""")
VALUES = {
    "defaults": {},
    "everything": EVERYTHING,
    "least": {
        "replicas": 1,
        "resources": None,
        "zoneLabel": "",
        "workers": {"enabled": True, "tokenSecretName": "work", "replicas": 0},
        "networkPolicy": {"enabled": False},
    },
    "stopped": {
        "replicas": 0,
        "activityProcesses": 3,
        "tls": {"enabled": True, "https": False, "mode": "accept"},
    },
}


class Failed(Exception):
    """A program has failed, with this output."""


def run(*command, given=None):
    """Return the output of a program, which reads ``given`` as JSON."""
    ended = subprocess.run(
        command, input=json.dumps(given), capture_output=True, text=True, check=False
    )
    if ended.returncode:
        raise Failed(ended.stdout + ended.stderr)
    return ended.stdout


def render(values, release="orders"):
    """Return the manifest for some values. By default, they trust the network."""
    values = {"insecure": True, **values}
    return run("helm", "template", release, CHART, "-f", "-", given=values)


def free_ports(count):
    """Return different unused ports on loopback."""
    with ExitStack() as stack:
        return [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
            for _ in range(count)
        ]


@pytest.fixture(scope="module", autouse=True)
def _api_server(tmp_path_factory):
    """Run etcd and the API server, and make them the only cluster that kubectl and helm know."""
    if missing := [
        each
        for each in ("helm", "kubectl", "kube-apiserver", "kube-controller-manager", "etcd")
        if not shutil.which(each)
    ]:
        pytest.exit(
            f"put {', '.join(missing)} on the PATH; tests/README.md names their packages", 1
        )
    folder, token, now = tmp_path_factory.mktemp("cluster"), secrets.token_hex(), datetime.now(UTC)
    create_authority(folder, "chart", now)
    tls = issue(folder, "api", [], now)
    port, *others = free_ports(3)
    clients, peers = (f"http://127.0.0.1:{each}" for each in others)
    (folder / "tokens").write_text(f"{token},admin,admin,system:masters\n")
    cluster = {"server": f"https://127.0.0.1:{port}", "certificate-authority": str(tls / "ca.crt")}
    config = {
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    (folder / "config").write_text(json.dumps(config))
    commands = [
        f"""etcd --listen-client-urls={clients} --advertise-client-urls={clients} --listen-peer-urls={peers}
        --initial-advertise-peer-urls={peers} --initial-cluster=default={peers}""",
        f"""kube-apiserver --etcd-servers={clients} --bind-address=127.0.0.1 --advertise-address=127.0.0.1
        --secure-port={port} --endpoint-reconciler-type=none --token-auth-file=tokens --authorization-mode=RBAC
        --tls-cert-file=api/node.crt --tls-private-key-file=api/node.key --disable-admission-plugins=ServiceAccount
        --service-account-key-file=api/node.crt --service-account-signing-key-file=api/node.key
        --service-account-issuer={cluster["server"]}""",
    ]
    with ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        patch.setenv("KUBECONFIG", str(folder / "config"))
        patch.setenv("KUBECACHEDIR", str(folder / "cache"))
        patch.setenv("HELM_KUBEAPISERVER", cluster["server"])
        log = stack.enter_context((folder / "log").open("w"))
        for command in commands:
            server = subprocess.Popen(command.split(), cwd=folder, stdout=log, stderr=log)
            stack.callback(server.wait)
            stack.callback(server.kill)

        def is_ready():
            time.sleep(1)
            assert server.poll() is None, (folder / "log").read_text()[-1000:]
            return subprocess.call(["kubectl", "get", "--raw=/readyz"]) == 0

        until(is_ready, 90)
        for kind, group in CUSTOM_KINDS.items():
            declare(kind, group)
        run("kubectl", "wait", "--for=condition=Established", "crd", "--all")
        yield


def create(version, kind, metadata, **fields):
    """Create an object, which must cause no warning."""
    given = {"apiVersion": version, "kind": kind, "metadata": metadata, **fields}
    run("kubectl", "create", "--warnings-as-errors", "-f", "-", given=given)


def declare(kind, group):
    """Let the API server accept a custom kind, with any fields."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    names = {"kind": kind, "plural": f"{kind.lower()}s"}
    versions = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
    spec = {"group": group, "scope": "Namespaced", "names": names, "versions": versions}
    create(
        "apiextensions.k8s.io/v1",
        "CustomResourceDefinition",
        {"name": f"{names['plural']}.{group}"},
        spec=spec,
    )


def new_namespace():
    """Return a namespace that admits only pods of the security standard `restricted`."""
    name = f"test-{secrets.token_hex(4)}"
    create(
        "v1",
        "Namespace",
        {"name": name, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}},
    )
    return name


def stateful_set(namespace):
    """Return the stored StatefulSet."""
    return json.loads(run("kubectl", "-n", namespace, "get", "statefulset/orders", "-o", "json"))


def test_the_manifest_is_what_the_chart_renders(rewrite):
    """With its defaults."""
    run("helm", "lint", "--strict", "--set=insecure=true", CHART)
    text = HEADER + re.sub(r"# Source: .*\n|\n(?=\n)", "", render({})).removeprefix("---\n")
    text = re.sub(r'(RAFTORAL_INSECURE\n +value: )"true"', r'\1"false"', text)
    if rewrite:
        MANIFEST.write_text(text)
    assert MANIFEST.read_text() == text


@pytest.mark.parametrize("name", VALUES)
def test_the_server_accepts_a_release_its_pod_and_an_upgrade(name, tmp_path):
    """Unknown fields and warnings are errors. A pod is validated more strictly than its template."""
    namespace, values = new_namespace(), {"insecure": True, **VALUES[name]}
    (file := tmp_path / "all.yaml").write_text(render(values))
    run(
        "kubectl", "-n", namespace, "create", "--dry-run=server", "--warnings-as-errors", "-f", file
    )
    run("helm", "-n", namespace, "install", "orders", CHART, "-f", "-", given=values)
    pod = stateful_set(namespace)["spec"]["template"]["spec"]
    pod.setdefault("volumes", []).append(
        {"name": "data", "persistentVolumeClaim": {"claimName": "data-orders-0"}}
    )
    create("v1", "Pod", {"name": "orders-0", "namespace": namespace}, spec=pod)
    run("helm", "-n", namespace, "upgrade", "orders", CHART, "--reuse-values", "--set=replicas=4")
    assert stateful_set(namespace)["spec"]["replicas"] == 4


def test_a_release_with_the_removed_stop_grace_upgrades_as_the_changelog_says(tmp_path):
    """`--reuse-values` alone would keep the earlier default, which the schema refuses."""
    namespace, earlier = new_namespace(), shutil.copytree(CHART, tmp_path / "earlier")
    (earlier / "values.schema.json").unlink()
    with (earlier / "values.yaml").open("a") as file:
        file.write("stopGraceSeconds: 8\n")
    run("helm", "-n", namespace, "install", "orders", earlier, "--set=insecure=true")
    run("helm", "-n", namespace, "upgrade", "orders", CHART, "--reset-then-reuse-values")
    assert "STOP_GRACE" not in json.dumps(stateful_set(namespace))


def test_a_bucket_is_a_setting_without_a_volume():
    """The interval goes with it."""
    manifest = render({"backups": {"url": "s3://copies/shop", "every": "1h"}})
    (nodes,) = (each for each in yaml.safe_load_all(manifest) if each["kind"] == "StatefulSet")
    pod = nodes["spec"]["template"]["spec"]
    settings = {each["name"]: each.get("value") for each in pod["containers"][0]["env"]}
    assert settings["RAFTORAL_BACKUPS"] == "s3://copies/shop"
    assert settings["RAFTORAL_BACKUPS_EVERY"] == "1h"
    assert "volumes" not in pod


def test_workers_are_clients_without_the_nodes_secrets():
    """Their own values replace the nodes', and an autoscaler can own their number."""
    objects = by_name(render(EVERYTHING))
    workers, nodes = (
        objects["Deployment", "orders-workers"]["spec"],
        objects["StatefulSet", "orders"]["spec"],
    )
    pod, labels = workers["template"]["spec"], workers["template"]["metadata"]["labels"]
    create("v1", "Pod", {"name": "worker", "namespace": new_namespace()}, spec=pod)
    assert labels == {"app": "orders-workers", "orders-client": "true"}
    assert (pod["nodeSelector"], pod.get("tolerations")) == ({"gpu": "large"}, None)
    assert nodes["template"]["spec"]["nodeSelector"] == {"pool": "stateful"}
    assert pod["containers"][0]["envFrom"] == EVERYTHING["envFrom"]
    assert {"name": "RAFTORAL_NODE", "value": "https://orders-api:7480"} in pod["containers"][0][
        "env"
    ]
    mounted = [each["secret"]["items"] for each in pod["volumes"] if "secret" in each]
    assert mounted == [[{"key": "ca.crt", "path": "ca.crt"}]]
    assert "replicas" not in workers
    assert by_name(render(VALUES["least"]))["Deployment", "orders-workers"]["spec"]["replicas"] == 0


def test_the_release_check_has_a_token_and_none_of_the_nodes_secrets():
    """It runs before an upgrade, and only if it has that token."""
    assert ("Job", "orders-check") not in by_name(render(EVERYTHING))
    values = {**EVERYTHING, "releaseCheck": {"tokenSecretName": "check"}}
    job = by_name(render(values))["Job", "orders-check"]
    assert job["metadata"]["annotations"]["helm.sh/hook"] == "pre-upgrade"
    pod = job["spec"]["template"]["spec"]
    assert {"--verdict", "--node=https://orders-api:7480"} <= {*pod["containers"][0]["args"]}
    mounted = [each["secret"]["items"] for each in pod["volumes"] if "secret" in each]
    assert mounted == [[{"key": "ca.crt", "path": "ca.crt"}]]
    create("v1", "Pod", {"name": "check", "namespace": new_namespace()}, spec=pod)


@pytest.mark.parametrize("options", [[], ["--server-side"]])
def test_the_manifest_applies_over_that_of_the_last_release(options):
    """The result equals a new installation."""
    upgraded, new = new_namespace(), new_namespace()
    for namespace, file in ((upgraded, RELEASED), (upgraded, MANIFEST), (new, MANIFEST)):
        run("kubectl", "-n", namespace, "apply", *options, "-f", file)
    assert stateful_set(upgraded)["metadata"]["generation"] == 2
    assert stateful_set(upgraded)["spec"] == stateful_set(new)["spec"]


def test_helm_adopts_the_objects_of_the_manifest(tmp_path):
    """With the command in the guide."""
    namespace = new_namespace()
    (file := tmp_path / "edited.yaml").write_text(trusting_manifest())
    run("kubectl", "-n", namespace, "apply", "-f", file)
    before = stateful_set(namespace)
    options = ["orders", CHART, "-n", namespace, "--set=insecure=true"]
    run("helm", "install", *options, "--take-ownership", "--server-side=false")
    assert stateful_set(namespace)["spec"] == before["spec"]
    run("helm", "upgrade", *options, "--set=image=orders:2,replicas=4")
    assert stateful_set(namespace)["metadata"]["uid"] == before["metadata"]["uid"]


@pytest.mark.parametrize(
    ("release", "values", "message"),
    [
        ("orders", {"replica": 3}, "replica"),
        ("orders", {"tls": {"enabled": "false"}}, "boolean"),
        ("orders", {"tls": {"enabled": None}}, "enabled"),
        ("orders", {"tls": {"issuerRef": {"name": "ca"}}}, "needs tls.enabled"),
        ("orders", {"monitoring": {"enabled": True}}, "needs monitoring.tokenSecretName"),
        ("orders", {"workers": {"enabled": True}}, "need workers.tokenSecretName"),
        ("orders", {"workers": {"slot": 4}}, "slot"),
        ("orders", {"backups": {"url": "gs://copies"}}, "url"),
        ("orders", {"backups": {"url": "s3://copies", "claimName": "offsite"}}, "either"),
        ("orders", {"insecure": False}, "insecure=true"),
        (
            "orders",
            {"insecure": False, "tls": {"enabled": True, "mode": "accept"}},
            "insecure=true",
        ),
        ("orders", {"insecure": False, "tls": {"enabled": True, "https": False}}, "insecure=true"),
        ("my.orders", {}, "use a letter"),
    ],
)
def test_a_mistake_is_named(release, values, message):
    """Nothing is rendered."""
    with pytest.raises(Failed, match=message):
        render(values, release)


def test_nodes_form_a_cluster_with_the_rendered_secrets_and_probes(tmp_path):
    """They are processes, whose files are where the kubelet would mount them."""
    objects = by_name(
        render({"insecure": False} | {key: EVERYTHING[key] for key in ("tls", "encryption")})
    )
    pod = objects["StatefulSet", "orders"]["spec"]["template"]["spec"]
    mounts = {
        each["name"]: Path(each["mountPath"]).name for each in pod["containers"][0]["volumeMounts"]
    }
    secrets_of_pod = {
        each["secret"]["name"]: each["secret"] for each in pod["volumes"][0]["projected"]["sources"]
    }
    machines = kubernetes(objects)
    here = Here(machines, tmp_path, "127.62.1")
    here.certify()
    assert main(["keys", "create", str(tmp_path / "keys.json")]) == 0
    for machine in machines:
        name, root = machine.environment["RAFTORAL_NAME"], tmp_path / machine.host
        certificate = objects["Certificate", name]["spec"]
        assert {f"{name}.node.raftoral", machine.host} <= {*certificate["dnsNames"]}
        for item in secrets_of_pod[certificate["secretName"]]["items"]:
            (target := root / mounts["tls"] / item["path"]).parent.mkdir(exist_ok=True)
            (root / "tls" / item["key"].replace("tls", "node")).rename(target)
        (root / mounts["keys"]).mkdir()
        shutil.copy(tmp_path / "keys.json", root / mounts["keys"])
        assert "RAFTORAL_INSECURE" not in machine.environment
    with ExitStack() as stack:
        for machine in machines:
            begin(here, machine, stack)
        until(lambda: all(map(here.is_ready, machines)), 90)
        here.execute(machines[0], ["raftoral", "run", "hello", "--input", '["you"]', "--wait"])
        here.execute(machines[0], ["raftoral", "doctor"])


def test_a_parent_chart_enables_it(tmp_path):
    """The value of its condition is passed down."""
    shutil.copytree(CHART, tmp_path / "charts/raftoral")
    needs = [{"name": "raftoral", "version": "*", "condition": "raftoral.enabled"}]
    parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": needs}
    (tmp_path / "Chart.yaml").write_text(json.dumps(parent))
    assert "StatefulSet" in run(
        "helm", "template", "orders", tmp_path, "--set=raftoral.enabled=true,raftoral.insecure=true"
    )


def test_a_replaced_name_precedes_the_settings_that_refer_to_it():
    """It may itself refer to an earlier variable."""
    pod = {"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}
    values = {"env": [pod, {"name": "RAFTORAL_NAME", "value": "$(POD)"}], "tls": {"enabled": True}}
    assert (
        kubernetes(by_name(render(values)))[1].environment["RAFTORAL_ADVERTISE"]
        == "orders-1.orders:7400"
    )


@pytest.mark.parametrize("language", ["python", "rwf"])
def test_a_new_project_runs_as_nodes_and_as_a_worker(language, tmp_path, monkeypatch):
    """The processes have the commands and the environment of its Dockerfile and the chart."""
    project = tmp_path / "shop"
    assert main(["init", str(project), "--language", language]) == 0
    monkeypatch.setenv("PYTHONPATH", str(project))
    objects = by_name(
        render({"web": {"port": 8000}, "workers": {"enabled": True, "tokenSecretName": "work"}})
    )
    port = objects["Service", "orders-web"]["spec"]["ports"][0]["port"]
    assert objects["NetworkPolicy", "orders"]["spec"]["ingress"][-1]["ports"] == [{"port": port}]
    machines = kubernetes(objects, project)
    here = Here(machines, tmp_path, "127.62.2")
    (worker,) = objects["Deployment", "orders-workers"]["spec"]["template"]["spec"]["containers"]
    env = image(project)[1] | {
        each["name"]: each["value"] for each in worker["env"] if "value" in each
    }
    env["RAFTORAL_NODE"] = env["RAFTORAL_NODE"].replace("orders-api", machines[0].host)
    with ExitStack() as stack, httpx.Client(trust_env=False, timeout=60) as web:
        for machine in machines:
            begin(here, machine, stack)
        until(lambda: all(map(here.is_ready, machines)), 90)
        web.post(f"http://127.62.2.1:{port}/trials/c").raise_for_status()
        web.post(f"http://127.62.2.2:{port}/trials/c/subscribe?plan=team").raise_for_status()
        data = tmp_path / machines[0].host / "node"
        token = run(
            sys.executable, "-m", "raftoral", "tokens", "create", "--scope=all", "--node", data
        )
        client = stack.enter_context(Client(here.url(machines[0]), token=token))
        assert client.wait("trial-c", timeout=60).result == "subscribed to team"
        client.start("trial", "other", id="trial-d")
        assert web.post(f"http://127.62.2.3:{port}/trials/d").status_code == 409
        env |= {"RAFTORAL_TOKEN": client.create_token("work"), "RAFTORAL_NAME": "the-worker"}
        begin(here, machines[0]._replace(command=worker["args"], environment=env), stack)
        until(lambda: "the-worker" in str(client.workers()), 60)


@pytest.fixture
def _controller():
    """Run the controller of StatefulSets."""
    options = f"--kubeconfig={os.environ['KUBECONFIG']} --secure-port=0 --leader-elect=false --controllers=statefulset"
    with subprocess.Popen(["kube-controller-manager", *options.split()]) as process:
        yield
        process.kill()


@pytest.mark.usefixtures("_controller")
@pytest.mark.parametrize("mode", ["--server-side=true", "--server-side=false"])
def test_a_rollout_stops_no_second_pod_and_a_repair_stays_possible(mode):
    """The test reports the pods' states in place of a kubelet."""
    namespace = new_namespace()

    def upgrade(values, mode="--server-side=auto"):
        run(
            "helm",
            "-n",
            namespace,
            "upgrade",
            "--install",
            "orders",
            CHART,
            mode,
            "--reuse-values",
            "--set",
            f"insecure=true,{values}",
        )

    def reach(images):
        path = "-o=jsonpath={.items[*].spec.containers[0].image}"
        until(lambda: run("kubectl", "-n", namespace, "get", "pods", path) == images, 60)

    def set_ready(number):
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
        patch = json.dumps({"status": status})
        run(
            "kubectl",
            "-n",
            namespace,
            "patch",
            f"pod/orders-{number}",
            "--subresource=status",
            "-p",
            patch,
        )

    upgrade("image=a", mode)
    reach("a a a")
    set_ready(1)
    set_ready(2)
    with pytest.raises(Failed, match="orders-0 is not ready"):
        upgrade("image=b")
    upgrade("networkPolicy.enabled=false")
    upgrade("image=b,updateStrategy=OnDelete", "--server-side=false")
    run("kubectl", "-n", namespace, "delete", "pod/orders-0")
    reach("b a a")
    with pytest.raises(Failed, match="orders-0 is not ready"):
        upgrade("updateStrategy=RollingUpdate")
    set_ready(0)
    upgrade("updateStrategy=RollingUpdate")
    reach("b a b")
    upgrade("image=c")  # The last pod does not start on b.
    reach("b a c")


@pytest.mark.usefixtures("_controller")
def test_the_notes_complete_an_upgrade_while_no_pod_is_ready():
    """The controller alone replaces only the last pod."""
    namespace = new_namespace()

    def reach(images):
        path = "-o=jsonpath={.items[*].spec.containers[0].image}"
        until(lambda: run("kubectl", "-n", namespace, "get", "pods", path) == images, 60)

    run("helm", "-n", namespace, "install", "orders", CHART, "--set=image=a,insecure=true")
    reach("a a a")
    notes = run("helm", "-n", namespace, "upgrade", "orders", CHART, "--set=image=b,insecure=true")
    reach("a a b")
    (advice,) = re.findall(r"^  (kubectl .* delete pods .*)", notes, re.MULTILINE)
    run(*advice.split())
    reach("b b b")
