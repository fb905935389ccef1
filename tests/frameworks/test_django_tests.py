"""A project's own tests, with Django's runner and with pytest-django, while its server is running."""

import os
import subprocess
import sys
from textwrap import dedent

import pytest

from raftoral import BlockingNode

pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("frameworks")]

FILES = {
    "settings.py": """
        SECRET_KEY, INSTALLED_APPS, USE_TZ = "x", ["raftoral.django", "shop"], True
        DATABASES = {{"default": {database}}}
        RAFTORAL = {{"data": "data", "listen": "127.0.0.1:0", "groups": 1, "outbox": True}}
        RAFTORAL["backups"] = "missing"  # A node that did not ignore it would refuse to start.
    """,
    "shop/__init__.py": "",
    "shop/apps.py": """
        from django.apps import AppConfig
        from raftoral import BlockingNode

        own = BlockingNode(data="data", listen="127.0.0.1:0", groups=1, backups="missing", role="client")

        class Shop(AppConfig):
            name, default_auto_field = "shop", "django.db.models.AutoField"

            def ready(self):
                own.start()
    """,
    "shop/models.py": """
        from django.db import models

        class Order(models.Model):
            pass
    """,
    "shop/workflows.py": """
        from raftoral import Compute, Flow, ReceiveSignal, activity, durable
        from django.conf import settings
        from raftoral.django import node, transactional
        from shop.models import Order

        @activity("add")
        @transactional
        async def add() -> int:
            await Order.objects.acreate()
            return await Order.objects.acount()

        @durable
        def count(timed: bool) -> Flow[int]:
            yield from ReceiveSignal("go")
            step = Compute("add", add)
            return (yield from step.timeout("1m") if timed else step)

        @activity("look", process=True)
        def look() -> list[str]:
            runs = [each.id for each in node.list() if each.id in ("real", "first")]
            return [settings.EMAIL_BACKEND.split(".")[-2], str(settings.MEDIA_ROOT), *runs]

        @durable
        def looking() -> Flow[list[str]]:
            return (yield from Compute("look", look))
    """,
    "shop/tests.py": """
        import time
        from pathlib import Path
        from django.db import transaction
        from django.test import TestCase, TransactionTestCase
        from raftoral import Unavailable
        from raftoral.django import *
        from raftoral.testing import run
        from shop.apps import own
        from shop.models import Order
        from shop.workflows import count

        class WithoutNode(TestCase):
            def test_the_server_is_not_called(self):
                with self.assertRaisesMessage(Unavailable, "record_starts"):
                    with self.captureOnCommitCallbacks(execute=True):
                        start_on_commit(count, [False])
                with self.assertRaises(Unavailable):
                    node.terminate("real")

            def test_async_activities_stay_in_the_transaction(self):
                self.assertEqual(Order.objects.count(), 0)
                Order.objects.create()
                results = [run(count, timed, real=True, signals={{"go": None}}).result for timed in (False, True)]
                self.assertEqual(results, [2, 3])

            def test_starts_are_recorded(self):
                with record_starts() as starts:
                    start_in_transaction(count, [False], id="a")
                self.assertEqual(starts, [("count", {{"timed": False}}, "a")])

        class WithNode(TransactionTestCase):
            def test_a_node_of_the_setup_is_alone(self):
                self.assertRaises(Unavailable, own.list)

            def test_a_worker_process_has_the_settings_and_the_node_of_the_test(self):
                node.start()
                self.addCleanup(node.stop)
                with self.settings(MEDIA_ROOT=Path("uploads"), HOOK=lambda: None):
                    with self.assertLogs("raftoral.activities") as logs:
                        self.assertEqual(node.run("looking", id="first"), ["locmem", "uploads", "first"])
                self.assertIn("HOOK", logs.output[0])
                self.assertEqual(node.run("looking"), ["locmem", "", "first"])

            def test_a_node_of_the_test_works(self):
                node.start()
                self.addCleanup(node.stop)
                with transaction.atomic():
                    start_in_transaction(count, [False], id="a", labels=dict(tenant="acme"), cancel_after="1h")
                    signal_in_transaction("a", "go")
                while not node.list(name="count"):
                    time.sleep(0.05)
                self.assertEqual([each.id for each in node.list(name="count")], ["a"])
                self.assertEqual(node.wait("a").result, 1)
                self.assertEqual(node.show("a").labels, dict(tenant="acme"))
                self.assertEqual(node.show("a").cancel_after_ms, 3_600_000)
    """,
}


@pytest.mark.release
@pytest.mark.parametrize(
    "command",
    [["django", "test", "shop", "--noinput"], ["pytest", "-q", "shop/tests.py"]],
    ids=["django", "pytest-django"],
)
def test_tests_keep_to_themselves(tmp_path, postgres, command):
    """They reach neither the server nor rows outside their transaction, and their database can be dropped."""
    name = postgres.new_database()
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": name, "USER": "test"}
    database |= {"HOST": "127.0.0.1", "PORT": postgres.port}
    (tmp_path / "shop").mkdir()
    for file, text in FILES.items():
        (tmp_path / file).write_text(dedent(text).format(database=database))
    with BlockingNode(data=tmp_path / "data", listen="127.0.0.1:0", groups=1) as server:
        server.deploy("workflow count version 1 () -> int { sleep 1h\nreturn 1 }")
        server.start("count", id="real")
        done = subprocess.run(
            [sys.executable, "-m", *command],
            cwd=tmp_path,
            env={**os.environ, "DJANGO_SETTINGS_MODULE": "settings"},
            capture_output=True,
            text=True,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        assert "Ran 6 tests" in done.stderr or "6 passed" in done.stdout
        assert [(each.id, each.status) for each in server.list()] == [("real", "running")]
    assert not postgres.query(
        "postgres", f"select 1 from pg_database where datname = 'test_{name}'"
    )
