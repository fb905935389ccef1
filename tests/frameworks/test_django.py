"""Runs `django_cases.py` on each database."""

import json
import os
import subprocess
import sys

import pytest

from tests.docs.check import ROOT

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.xdist_group("frameworks")]


def run_cases(database, selection):
    """Run the cases in a new process."""
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--tb=short", "tests/frameworks/django_cases.py", "-k", selection],
        cwd=ROOT,
        env={**os.environ, "DATABASE": json.dumps(database)},
        capture_output=True,
        text=True,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.release
def test_on_sqlite(tmp_path):
    """Everything but the transactional coroutines."""
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{tmp_path}/db"}
    run_cases(database, "not async or no_attempt")


def test_on_postgres(postgres):
    """Whatever depends on the database."""
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": postgres.new_database()}
    database |= {"HOST": "127.0.0.1", "PORT": postgres.port, "USER": "test"}
    run_cases(database, "sync or burst or simulated")


@pytest.mark.release
def test_on_mariadb(mariadb):
    """The plain functions."""
    database = {"ENGINE": "django.db.backends.mysql", "NAME": mariadb.new_database()}
    database |= {
        "HOST": "127.0.0.1",
        "PORT": mariadb.port,
        "USER": "test",
        "OPTIONS": {"ssl_disabled": True},
    }
    run_cases(database, "(sync or simulated) and not async")


@pytest.mark.release
def test_missing_rows_are_noticed(tmp_path):
    """A lost row parks the run also before a step in a process, and `doctor` names it. A purge is no loss."""
    done = subprocess.run(
        [sys.executable, "-c", "from tests.frameworks.django_bank import main; main()"],
        cwd=ROOT,
        env={**os.environ, "BANK": str(tmp_path)},
        capture_output=True,
        text=True,
    )
    assert done.stdout.splitlines() == ["completed", "parked", "parked", "['once', 'twice']"], (
        done.stderr
    )


@pytest.mark.release
def test_a_node_does_not_import_django():
    """Also when it runs an activity."""
    code = """if True:
        import sys
        from raftoral import BlockingNode, Registry, activity
        text = "activity f() -> int idempotent\\nworkflow w version 1 () -> int { compute n = f()\\nreturn n }"
        registry = Registry(activities=[activity("f")(lambda: 1)])
        with BlockingNode(registry, data=":memory:", listen="127.0.0.1:0", groups=1) as node:
            node.deploy(text)
            assert node.run("w") == 1
        assert not {"django", "asgiref", "sqlalchemy"} & {*sys.modules}
    """
    subprocess.run([sys.executable, "-c", code], check=True)
