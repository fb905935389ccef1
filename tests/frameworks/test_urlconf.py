"""`node.start()` imports the URLconf in its caller's thread, before any attempt."""

import pytest

from tests.frameworks.urlconf import MAIN, SETTINGS, URLS, new_site

pytestmark = [pytest.mark.long, pytest.mark.processes]

UNDER_UWSGI = """
import types
sys.modules["uwsgi"] = types.SimpleNamespace(worker_id=lambda: {worker})
node.start()
"""


@pytest.mark.in_ci(1)
@pytest.mark.parametrize(
    ("start", "expected"),
    [
        ("node.start()", "True True"),
        ("async def start(): node.start()\nasyncio.run(start())", "False False"),
        (UNDER_UWSGI.format(worker=0), "False False"),
        (UNDER_UWSGI.format(worker=1), "True True"),
    ],
    ids=["a script", "an event loop", "uWSGI's master", "its worker"],
)
def test_who_imports_the_urlconf(tmp_path, start, expected):
    """The first attempt does on an event loop, where Django would refuse its queries, and before a server's fork."""
    assert new_site(tmp_path).run("main.py", start).stdout.strip() == expected


WAITS = "assert node.run('probe', timeout=60)"
IN_THREAD = "threading.Thread(target=node.list).start()"


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("call", [WAITS, IN_THREAD, "node.start()"], ids=["run", "thread", "start"])
def test_the_urlconf_may_call_the_node(tmp_path, call):
    """No attempt waits for that import."""
    site = new_site(tmp_path, urls=f"{URLS}from raftoral.django import node\n{call}")
    done = site.run("main.py", "node.start()")
    assert (done.stdout.strip(), done.stderr) == ("True True", "")


STARTS_NODE = """
import time
from raftoral.django import node
node.start()
run = node.start("probe")
time.sleep(0.5)  # Time for an attempt, which must wait.
thread, urlpatterns = "MainThread", []
"""


@pytest.mark.release
def test_attempts_wait_for_a_urlconf_that_starts_the_node(tmp_path):
    """Its later lines may connect receivers."""
    site = new_site(tmp_path, urls=STARTS_NODE)
    site.run("main.py", "import urls; assert urls.run.result(60)")


def test_a_failed_import_fails_the_start(tmp_path):
    """Half of the module has run, so a second import could fail for good. This one is circular."""
    service = "from raftoral.django import node\nnode.start()\nname = 1"
    site = new_site(tmp_path, service=service, urls=f"from service import name{URLS}")
    done = site.run("main.py", "import service", check=False)
    assert done.returncode == 1
    assert "cannot import the modules of ROOT_URLCONF (ImportError" in done.stderr
    assert "Call `node.start()` after everything" in done.stderr


WAITS_FOR_THE_IMPORT = """
import time
async def start(): node.start()
asyncio.run(start())
run = node.start("probe", id="early")
while "ROOT_URLCONF" not in repr(node.show("early")):
    time.sleep(0.05)
print(node.show("early").status)
node.stop()
open("mended", "w").close()
node.start()
assert run.result(60)
"""


@pytest.mark.release
def test_no_activity_is_called_without_the_urlconf(tmp_path):
    """Its receivers would miss the activity's writes. The run continues once the import works."""
    site = new_site(tmp_path, urls=f"open('mended'){URLS}")
    assert site.run("main.py", WAITS_FOR_THE_IMPORT).stdout.split()[0] == "parked"


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("source", ["setting", "variable"])
def test_the_urlconf_reads_its_urls_with_the_prefix_of_the_site(tmp_path, source):
    """Django keeps the first value. A server's `django.setup` sets no prefix."""
    settings = f"{SETTINGS}MEDIA_URL = 'media/'\n"
    if source == "setting":
        settings += "FORCE_SCRIPT_NAME = '/shop'"
    urls = f"{URLS}from django.conf import settings\nprint(settings.MEDIA_URL)"
    main = MAIN.replace("django.setup()", "django.setup(set_prefix=False)")
    site = new_site(tmp_path, settings=settings, urls=urls, main=main)
    if source == "variable":
        site.env["SCRIPT_NAME"] = "/shop"
    assert site.run("main.py", "node.start()").stdout.split()[0] == "/shop/media/"
