"""Runs `tasks/cases.py` on each database, and follows docs/integrate/django-tasks.md with real processes."""

import json
import os
import signal
import subprocess
import sys

import pytest

from tests.docs.check import ROOT
from tests.frameworks.django_guide import site  # noqa: F401
from tests.frameworks.django_tasks import follow_guide
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.processes]


def run_cases(folder, database, selection=""):
    """Run the cases in a new process."""
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--tb=short", "tests/frameworks/tasks/cases.py", "-k", selection],
        cwd=ROOT,
        env={**os.environ, "SITE": str(folder), "DATABASE": json.dumps(database)},
        capture_output=True,
        text=True,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr


def test_on_sqlite(tmp_path):
    """All cases of tasks pass on SQLite."""
    options = {"transaction_mode": "IMMEDIATE", "timeout": 30}
    database = {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": f"{tmp_path}/db",
        "OPTIONS": options,
    }
    run_cases(tmp_path, database)


@pytest.mark.release
@pytest.mark.xdist_group("frameworks")
def test_on_postgres(postgres, tmp_path):
    """Whatever depends on the database."""
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": postgres.new_database()}
    database |= {"HOST": "127.0.0.1", "PORT": postgres.port, "USER": "test"}
    run_cases(tmp_path, database, "everywhere")


@pytest.mark.release
@pytest.mark.xdist_group("frameworks")
def test_with_a_pool(postgres, tmp_path):
    """It has only one connection."""
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": postgres.new_database()}
    database |= {"HOST": "127.0.0.1", "PORT": postgres.port, "USER": "test"}
    run_cases(tmp_path, database | {"OPTIONS": {"pool": {"min_size": 1}}}, "pool")


@pytest.mark.release
@pytest.mark.xdist_group("frameworks")
def test_on_mariadb(mariadb, tmp_path):
    """The cases that depend on the database pass on MariaDB."""
    database = {"ENGINE": "django.db.backends.mysql", "NAME": mariadb.new_database()}
    database |= {"HOST": "127.0.0.1", "PORT": mariadb.port, "USER": "test"}
    run_cases(tmp_path, database | {"OPTIONS": {"ssl_disabled": True}}, "everywhere")


def test_other_task_queues_can_import_the_module_tasks():
    """Celery imports that module of every installed app, also in a project without Django's Tasks API."""
    code = "import sys, raftoral.django.tasks; assert not [m for m in sys.modules if m.startswith('django')]"
    subprocess.run([sys.executable, "-c", code], check=True)


SLOW = """
import os, time

@task
def slow():
    with open("ledger", "a") as file:
        file.write("slow\\n")
    time.sleep(0 if os.path.exists("mended") else 600)
"""


@pytest.mark.release
def test_the_guide_and_a_killed_node(site):  # noqa: F811
    """The task that was running is FAILED, is logged, and `retry` calls it again. The one that waited runs."""
    blocks = follow_guide(site)
    site.add("shop/tasks.py", SLOW)
    (migrate,), (serve,), (enqueue,) = next(each for each in blocks if not each.title).commands()

    def shell(code):
        return site.run(f'python manage.py shell -v 0 -c "from shop.tasks import *; {code}"')

    site.run(migrate)
    assert "no issues" in site.run("python manage.py check")
    server = site.serve(serve)
    site.run(enqueue)
    until(lambda: "completed" in site.run("python manage.py raftoral list"))
    slow = shell("print(slow.enqueue().id)")
    until((site.folder / "ledger").exists)
    waiting = shell("print(greet.enqueue('Bo').id)")
    os.killpg(server.pid, signal.SIGKILL)
    server.wait()
    site.serve(serve)
    until(lambda: shell(f"print(greet.get_result('{waiting}').status)") == "SUCCESSFUL")
    assert shell(f"r = slow.get_result('{slow}'); print(r.status, r.attempts)") == "FAILED 1"
    assert "InterruptedError" in (site.folder / "server.log").read_text()
    (site.folder / "mended").touch()
    site.run(f"python manage.py raftoral retry {slow}")
    until(lambda: (site.folder / "ledger").read_text() == "slow\nslow\n")


@pytest.mark.release
def test_the_project_may_give_stop_grace_as_a_duration(site):  # noqa: F811
    """The command needs it in seconds at the stop."""
    blocks = follow_guide(site)
    settings = next(each.title for each in blocks if each.title.endswith("settings.py"))
    site.add(settings, '\nRAFTORAL["stop_grace"] = "5m"\n')
    site.run("python manage.py migrate")
    server = site.serve("python manage.py raftoral start")
    log = site.folder / "server.log"
    until(lambda: "serves peers" in log.read_text())
    os.killpg(server.pid, signal.SIGTERM)
    assert server.wait() == 0
    assert "TypeError" not in log.read_text()


@pytest.mark.release
def test_the_projects_backups_refuse_an_empty_start_beside_the_variable(site):  # noqa: F811
    """A project may read the setting from that variable."""
    blocks = follow_guide(site)
    settings = next(each.title for each in blocks if each.title.endswith("settings.py"))
    site.add(settings, '\nimport os\nRAFTORAL["backups"] = os.environ["RAFTORAL_BACKUPS"] = "gone"')
    server = site.start("python manage.py raftoral start")
    log = site.folder / "server.log"
    until(lambda: "has no data" in log.read_text())
    assert "For a new cluster, create that folder" in log.read_text()
    assert server.wait() == 2


POOLED = """
import os, time
from concurrent.futures import ThreadPoolExecutor

@task
def pooled():
    from raftoral.runtime.execution.threads import is_exiting

    open("started", "w").close()
    while not is_exiting():
        time.sleep(0.05)
    time.sleep(0.2)
    with ThreadPoolExecutor() as pool:
        pool.submit(os.rename, "started", "finished").result()
"""


@pytest.mark.release
def test_a_task_can_use_threads_during_the_grace_of_a_gunicorn_worker(site):  # noqa: F811
    """Python closes all executors before it runs the hooks of `atexit`."""
    follow_guide(site)
    site.add("shop/tasks.py", POOLED)
    site.add("mysite/wsgi.py", "\nfrom raftoral.django import node\nnode.start()\n")
    site.run("python manage.py migrate")
    site.run('python manage.py shell -c "from shop.tasks import pooled; pooled.enqueue()"')
    server = site.serve("gunicorn mysite.wsgi --bind unix:web.sock")
    until((site.folder / "started").exists)
    server.terminate()
    server.wait()
    assert (site.folder / "finished").exists()
