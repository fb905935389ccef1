"""Django's tasks get their grace in any process that ends without stopping its node."""

import pytest

from raftoral.api import exits
from tests.frameworks.django_guide import site  # noqa: F401
from tests.frameworks.django_tasks import follow_guide

pytestmark = [pytest.mark.long, pytest.mark.processes]

TASKS = """
import logging, threading, time
from concurrent.futures import ThreadPoolExecutor
from raftoral.runtime.execution.threads import is_exiting

logging.getLogger("django.tasks").setLevel("WARNING")  # With DEBUG, Django prints each change of state.
started = threading.Event()

@task
def resize():
    print("started", flush=True)
    started.set()
    while not is_exiting():
        time.sleep(0.02)
    time.sleep(0.3)
    with ThreadPoolExecutor() as pool:
        pool.submit(print, "finished", flush=True).result()
"""

SCRIPT = """
import os, sys, django
os.environ["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
django.setup()
from raftoral.django import node
from shop.tasks import *

def outlive_main_thread():
    threading.main_thread().join()
    result = greet.enqueue("Bo")
    while not result.is_finished:
        time.sleep(0.05)
        result.refresh()
    print(sorted(each.status for each in node.list()))

node.start()
if sys.argv[1] == "server":
    idle_pool = ThreadPoolExecutor()
    idle_pool.submit(int).result()
    resize.enqueue(), resize.enqueue()
else:
    threading.Thread(target=outlive_main_thread).start()
started.wait()
"""


@pytest.mark.release
def test_a_task_finishes_with_its_executor_and_the_backlog_waits(site):  # noqa: F811
    """The next process runs that. A thread of its own can use the node after the main thread has returned."""
    follow_guide(site)
    site.add("shop/tasks.py", TASKS)
    site.add("script.py", SCRIPT)
    site.run("python manage.py migrate")
    assert site.run("python script.py server").split() == ["started", "finished"]
    lines = site.run("python script.py thread").splitlines()
    assert (*lines[:2], lines[-1]) == ("started", "finished", str(["completed"] * 3))


FLUSHING = """
should_stop = threading.Event()

@task
def flush():
    started.set()
    should_stop.wait()
    time.sleep(1.5)
    print("flushed", flush=True)
"""

HOOKS = """
import atexit, os, sys, django
os.environ["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
os.environ["RAFTORAL_STOP_GRACE"] = "4s"
django.setup()
from raftoral.django import node
from shop.tasks import *

node.start()
atexit.register(should_stop.set)
flush.enqueue()
started.wait()
"""


@pytest.mark.release
def test_a_task_that_an_exit_hook_asks_to_finish_has_its_grace_after_that(site):  # noqa: F811
    """The wait before the hook does not count."""
    follow_guide(site)
    site.add("shop/tasks.py", TASKS + FLUSHING)
    site.add("script.py", HOOKS)
    site.run("python manage.py migrate")
    assert site.run("python script.py").split() == ["flushed"]


def test_a_node_that_starts_during_the_exit_imports_no_executor(monkeypatch):
    """That import would raise, since it registers a hook."""
    imported = []
    monkeypatch.setattr(exits, "is_exiting", lambda: True)
    monkeypatch.setattr(exits, "import_module", imported.append)
    hook = exits.ExitHook(list)
    hook.run_before_executors_close(list)
    hook.cancel()
    assert not imported
