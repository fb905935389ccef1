"""`node.start()` imports the URLconf in its caller's thread, before any attempt."""

import pytest

from tests.host.programs import Folder

pytestmark = [pytest.mark.long, pytest.mark.processes]

SETTINGS = """
SECRET_KEY, INSTALLED_APPS, ROOT_URLCONF = "x", ["raftoral.django", "shop"], "urls"
RAFTORAL = {"data": "data", "listen": "127.0.0.1:0", "groups": 1}
"""
WORKFLOWS = """
import sys
from raftoral import Compute, activity, durable

@activity
def look() -> bool:
    return "urls" in sys.modules

@durable
def probe():
    return (yield from Compute("look", look))
"""
URLS = """
import threading
thread, urlpatterns = threading.current_thread().name, []
"""
MAIN = """
import asyncio, sys, django
django.setup()
from raftoral.django import node
exec(sys.argv[1])
is_imported = "urls" in sys.modules
assert node.run("probe", timeout=60)
print(is_imported, sys.modules["urls"].thread == "MainThread")
"""


def new_site(path, **modules):
    """Return a project with one app."""
    (path / "shop").mkdir()
    (path / "shop/__init__.py").touch()
    (path / "shop/workflows.py").write_text(WORKFLOWS)
    site = Folder(path, **{"settings": SETTINGS, "urls": URLS, "main": MAIN, **modules})
    site.env["DJANGO_SETTINGS_MODULE"] = "settings"
    return site


@pytest.mark.parametrize(
    ("start", "expected"),
    [
        ("node.start()", "True True"),
        ("async def start(): node.start()\nasyncio.run(start())", "False False"),
    ],
    ids=["a script", "an event loop"],
)
def test_who_imports_the_urlconf(tmp_path, start, expected):
    """On an event loop Django would refuse its queries, so there the first attempt does."""
    assert new_site(tmp_path).run("main.py", start).stdout.strip() == expected


@pytest.mark.parametrize("call", ["assert node.run('probe', timeout=60)", "node.start()"])
def test_the_urlconf_may_call_the_node(tmp_path, call):
    """No attempt waits for that import."""
    site = new_site(tmp_path, urls=f"{URLS}from raftoral.django import node\n{call}")
    done = site.run("main.py", "node.start()")
    assert (done.stdout.strip(), done.stderr) == ("True True", "")
