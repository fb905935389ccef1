"""The helpers of `test_urlconf.py` that other tests use too."""

from tests.host.programs import Folder

SETTINGS = """
SECRET_KEY, INSTALLED_APPS, ROOT_URLCONF = "x", ["raftoral.django", "shop"], "urls"
RAFTORAL = {"data": "data", "listen": "127.0.0.1:0", "groups": 1}
"""

WORKFLOWS = """
import sys
from raftoral import Compute, activity, durable

@activity
def look() -> bool:
    return hasattr(sys.modules.get("urls"), "urlpatterns")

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
assert node.run("probe", id="last", timeout=60)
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
