"""The law of Django's tasks: each finds what the first task of a fresh `db_worker` finds. Also what operators see."""

import json
import re
import shutil
import signal
import subprocess
from pathlib import Path
from textwrap import dedent

import pytest

from raftoral import Client
from tests.docs.check import ROOT
from tests.harness.bench.processes import free_port
from tests.host.programs import Folder
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.processes]


class Site(Folder):
    """A copy of the project in `surroundings`."""

    def __init__(self, path):
        super().__init__(path)
        shutil.copytree(Path(__file__).with_name("surroundings"), path, dirs_exist_ok=True)
        self.env["DJANGO_SETTINGS_MODULE"] = "settings"

    def manage(self, *words, check=True):
        """Run a management command."""
        return self.run("-m", "django", *words, check=check)

    def shell(self, code):
        """Run code with the tasks' names, and return the value of its variable ``out``."""
        start = "import django, json; django.setup(); from shop.tasks import *; out = None\n"
        return json.loads(
            self.run(
                "-c", f"{start}{dedent(code)}\nprint(json.dumps(out), flush=True); os._exit(0)"
            ).stdout
        )

    def node(self, log="stderr"):
        """Run `manage.py raftoral start`."""
        return self.serve("django", "raftoral", "start", log=log)


@pytest.fixture
def site(tmp_path):
    """Return a migrated site."""
    site = Site(tmp_path)
    site.manage("migrate")
    return site


def listed_differences():
    """Return the facts in which the manual lets a task differ."""
    page = (ROOT / "docs/reference/django.md").read_text().partition("### What a task finds")[2]
    return {*re.findall(r"^\| `(\w+)` \|", page.partition("\n## ")[0], re.MULTILINE)}


def differences(ours, theirs):
    """Return the facts in which two probes differ."""
    return {key for key in ours if ours[key] != theirs[key]}


@pytest.mark.release
def test_tasks_and_activities_find_what_a_fresh_db_worker_finds(site):
    """Also after an earlier attempt has changed all of it, and apart from what the manual lists."""
    calls = (
        "probe.using(backend={0!r}).enqueue(1, key=[2])",
        "async_probe.using(backend={0!r}).enqueue()",
    )
    expected = []
    for call in calls:
        id = site.shell(f"out = {call.format('db_worker')}.id")
        site.manage(
            "db_worker", "--batch", "--backend", "db_worker", "--no-startup-delay", "--no-reload"
        )
        expected.append(
            site.shell(
                f"out = probe.using(backend='db_worker').get_backend().get_result({id!r}).return_value"
            )
        )
    assert expected[0]["receivers"] == ["template tags", "the URLconf"]
    assert (expected[0]["links"][0], expected[0]["time zone"]) == ("/shop/invoices/7", "Asia/Tokyo")
    seen = set()
    with site.node(), Client(site.url()) as client:
        for backend in ("default", "process"):
            enqueued = ", ".join(each.format(backend) for each in calls * 2)
            results = site.shell(f"out = [finished(each).return_value for each in [{enqueued}]]")
            for ours, theirs in zip(results, expected * 2, strict=True):
                found = differences(ours, theirs)
                assert backend == "default" or "is_main_thread" not in found
                seen |= found
        for kind in ("thread", "async", "process") * 2:
            assert differences(client.run("look", kind), expected[0]) == set(), kind
    assert seen == listed_differences()


@pytest.fixture
def redis_server(tmp_path):
    """Yield the URL of a new server, and a client."""
    redis = pytest.importorskip("redis")
    if (program := shutil.which("redis-server")) is None:
        pytest.skip("Redis is not installed")
    port = free_port()
    command = [program, "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as server:
        try:
            until(lambda: "Ready to accept" in server.stdout.readline())
            with redis.Redis(port=port) as client:
                yield f"redis://127.0.0.1:{port}", client
        finally:
            server.kill()


@pytest.mark.release
@pytest.mark.parametrize(
    ("backend", "threads", "tasks"),
    [
        ("default", 2, 60),
        ("process", 1, 30),
        pytest.param("default", 4, 600, marks=pytest.mark.release),
    ],
)
def test_nothing_grows_with_the_number_of_tasks(site, redis_server, backend, threads, tasks):
    """Neither connections nor the variables of failed tasks, even without the collector. Failures reach the log."""
    url, redis = redis_server
    site.env |= {"REDIS_URL": url, "CONCURRENCY": str(threads)}
    code = f"""
    results = [work.using(backend={backend!r}).enqueue(n % 2) for n in range({tasks // 2})]
    failed = sum(finished(each).status == "FAILED" for each in results)
    out = finished(count.using(backend={backend!r}).enqueue()).return_value | {{"failed": failed}}
    """
    with site.node():
        first, second = site.shell(code), site.shell(code)
        assert redis.info("stats")["total_connections_received"] - 1 <= threads
    assert second["failed"] == tasks // 4
    assert second["documents"] <= threads
    assert second["files"] <= first["files"] + 4 * threads
    assert site.read("site.log").count("\nConnectionError: the service is down") >= 2 * (tasks // 4)


@pytest.mark.release
def test_an_operator_sees_the_whole_queue(site):
    """The permit of a terminated task, the tasks in the outbox, and who executes nothing."""

    def command(*words):
        done = site.manage("raftoral", *words, check=False)
        return done.returncode, done.stdout + done.stderr

    with site.node(), Client(site.url()) as client:
        hung = site.shell("out = hang.enqueue().id")
        until((site.path / "hangs").exists)
        assert not [each for each in client.status().warnings if each.code == "permit_held"]
        client.terminate(hung)
        until(lambda: "permit_held" in [each.code for each in client.status().warnings])
        # Another cluster's claim keeps a row in the outbox.
        stuck = site.shell("""
        from django.db import transaction
        from raftoral.django.models import Message as Row
        with transaction.atomic():
            out = [count.enqueue().id for _ in range(3)][0]
            Row.objects.exclude(state="delivered").update(cluster_id="other", updated_at=2**50)
        """)
        for words in (["queues"], ["doctor"]):
            code, output = command(*words)
            assert code == 0
            assert re.search(
                rf"{hung}.*permit of\s+the\s+queue\s+tasks.default.default", output, re.DOTALL
            )
        bulk = "bulk", "cancel", "--where", 'workflow == "django.task"', "--yes"
        for words in (["queues"], bulk, ["cancel", stuck]):
            assert "3 tasks are still in the outbox" in command(*words)[1]
        with site.node() as second:
            assert "stands by" in second.first_line
        with site.serve("django", "raftoral", "worker", log="worker.log") as worker:
            assert "django.task" not in worker.first_line
        assert "a worker gets no Django tasks" in site.read("worker.log")
        (site.path / "hangs").unlink()
        until(lambda: "permit_held" not in [each.code for each in client.status().warnings])


@pytest.mark.release
def test_a_draining_node_serves_new_processes(site):
    """A client, a web process, and a second `start`, which then takes over."""
    with site.node() as node, Client(site.url()) as client:
        id = site.shell("out = hang.enqueue().id")
        until((site.path / "hangs").exists)
        node.send_signal(signal.SIGTERM)
        until(lambda: client.status().stopping)
        read = f"out = hang.get_result({id!r}).status"
        assert site.shell(read) == "RUNNING"
        assert site.shell(f"from raftoral.django import node; node.start(); {read}") == "RUNNING"
        with site.node() as second:
            assert "stands by" in second.first_line
            (site.path / "hangs").unlink()
            assert "serves peers" in second.stdout.readline()
            assert site.shell(read) == "SUCCESSFUL"
        node.wait()


GUESSES = """
from datetime import timedelta
from django.core import checks
from raftoral import Compute, UsageError, durable, testing
from raftoral.django import node

def refusal(call, *args, **kwargs):
    try:
        call(*args, **kwargs)
    except Exception as error:
        return str(error)

node.start()
node.put_schedule("unsaid", "look", ["thread"], when="0 9 * * *")
node.put_schedule("said", "look", ["thread"], when="0 9 * * *", zone="UTC")
node.put_schedule("interval", "look", ["thread"], when="every 1d")
node.stop()
out = {
    "checks": [f"{each.id} {each.msg}" for each in checks.run_checks()],
    "task": refusal(Compute, "step", count),
    "run_after": refusal(count.using, run_after=timedelta(hours=1)),
}
"""


@pytest.mark.release
def test_first_guesses_are_not_silently_wrong(site):
    """A misplaced option, a schedule's zone, a task as a step, and a duration as a time."""
    with (site.path / "settings.py").open("a") as file:
        file.write('TASKS["default"]["CONCURRENCY"] = 8\n')
    said = site.shell(GUESSES)
    assert said["checks"] == ["raftoral.W006 'CONCURRENCY' in TASKS['default'] has no effect."]
    assert "a Django task is not an activity" in said["task"]
    assert "run_after must be a datetime" in said["run_after"]
    assert re.findall(r"schedule (\w+): its times are in UTC", site.read("site.log")) == ["unsaid"]
    with site.node():
        put = (
            "raftoral",
            "schedules",
            "put",
            "nightly",
            "look",
            "-i",
            '["thread"]',
            "--when",
            "0 2 * * *",
        )
        assert "TIME_ZONE" in site.manage(*put).stderr
        assert "TIME_ZONE" not in site.manage(*put, "--zone", "UTC").stderr
