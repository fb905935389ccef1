"""Django's test runner and its reloader, with a node that starts in `wsgi.py` or in a test."""

import pytest

from tests.frameworks.urlconf import new_site

pytestmark = [pytest.mark.long, pytest.mark.processes]

SETTINGS = """
SECRET_KEY, INSTALLED_APPS, USE_TZ = "x", ["raftoral.django", "shop"], True
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "TEST": {"NAME": "test-db"}}}
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE", "timeout": 60}
RAFTORAL = {"data": "data", "listen": "127.0.0.1:0", "groups": 1, "outbox": True}
"""
ENQUEUE = (
    "from raftoral.django import start_in_transaction; start_in_transaction('probe', id='real')"
)
DISCOVERED = """
import time
from django.db.backends.signals import connection_created
from django.test import TransactionTestCase
from raftoral.django import node, start_in_transaction

def note(connection, **_):
    with open("connected", "a") as file:
        print(connection.settings_dict["NAME"], file=file)

connection_created.connect(note)
node.start()
time.sleep(0.5)  # Time for the first poll, which must not happen.

class Orders(TransactionTestCase):
    def test_only_the_test_database_is_delivered(self):
        start_in_transaction("probe", id="test")
        while not node.list():
            time.sleep(0.05)
        self.assertEqual([each.id for each in node.list()], ["test"])
"""


STARTS_WHEN_READY = """
from django.apps import AppConfig

class Shop(AppConfig):
    name = "shop"

    def ready(self):
        from raftoral.django import node

        node.start()
"""


def check_discovery(site, test_database):
    """Check that the real outbox is left alone, and that of the test database is delivered."""
    assert "Ran 1 test" in site.run("-m", "django", "test", "--noinput").stderr
    assert {*site.read("connected").split()} - {"None", "postgres"} == {test_database}


def enqueue_for_real(site):
    """Leave a row in the real database's outbox."""
    site.run("-m", "django", "migrate")
    site.run("-m", "django", "shell", "-c", ENQUEUE)


@pytest.mark.release
def test_a_node_that_starts_during_discovery_leaves_the_real_database_alone(tmp_path):
    """It still delivers the outbox of the test database."""
    site = new_site(tmp_path, settings=SETTINGS, test_orders=DISCOVERED)
    enqueue_for_real(site)
    check_discovery(site, "test-db")


OWN_RUNNER = """
from django.test.runner import DiscoverRunner

class Runner(DiscoverRunner):
    def setup_databases(self, **options):
        return super().setup_databases(**options)
"""


@pytest.mark.release
def test_so_does_a_node_under_a_runner_that_sets_up_the_databases_itself(tmp_path):
    """The real outbox has no receipt that could hold it."""
    settings = f"{SETTINGS}TEST_RUNNER = 'shop.runner.Runner'"
    site = new_site(tmp_path, settings=settings, test_orders=DISCOVERED)
    (tmp_path / "shop/runner.py").write_text(OWN_RUNNER)
    enqueue_for_real(site)
    check_discovery(site, "test-db")


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("role", [None, "client"])
def test_a_start_in_app_config_needs_a_role(tmp_path, role):
    """Otherwise `migrate` would execute runs. A client does not need its server yet."""
    site = new_site(tmp_path, settings=f"{SETTINGS}RAFTORAL['role'] = {role!r}")
    (tmp_path / "shop/apps.py").write_text(STARTS_WHEN_READY)
    program = "import django, raftoral\ntry: django.setup()\nexcept raftoral.UsageError as error: print(error)"
    assert ("Start it in wsgi.py" in site.run("-c", program).stdout) == (role is None)
    assert not (tmp_path / "data").exists()


POOL_STAYS_CLOSED = """
        from django.db import connection
        connection.close()
        connection.close_pool()  # As the runner does before it drops the database.
        time.sleep(1)  # Time for some polls.
        self.assertTrue(connection.pool.closed)
"""


@pytest.mark.release
def test_so_does_a_node_with_djangos_pool(tmp_path, postgres):
    """Its polls never open the pool, whose sessions would keep the runner from dropping the test database."""
    name = postgres.new_database()
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": name, "OPTIONS": {"pool": True}}
    database |= {"USER": "test", "HOST": "127.0.0.1", "PORT": postgres.port}
    settings = f"{SETTINGS}DATABASES = {{'default': {database!r}}}"
    site = new_site(tmp_path, settings=settings, test_orders=DISCOVERED + POOL_STAYS_CLOSED)
    enqueue_for_real(site)
    check_discovery(site, f"test_{name}")


WRITES_DURING_A_POLL = """
import threading, time
from django.db.backends.signals import connection_created
from django.test import TransactionTestCase
from raftoral.django import node, start_in_transaction

is_reading = threading.Event()

def linger(execute, sql, *rest):
    cursor = execute(sql, *rest)
    if sql.startswith("SELECT") and "outbox" in sql:
        is_reading.set()
        time.sleep(0.2)  # The table is locked until the rows are fetched.
        is_reading.clear()
    return cursor

def on_connection(connection, **_):
    if threading.current_thread().name.startswith("raftoral-database"):
        connection.execute_wrappers.append(linger)

connection_created.connect(on_connection)
node.start()

class Orders(TransactionTestCase):
    def test_writes(self):
        for number in range(3):
            self.assertTrue(is_reading.wait(60))
            start_in_transaction("probe", id=f"order-{number}")
        while len(node.list()) < 3:
            time.sleep(0.05)
"""


@pytest.mark.release
def test_a_poll_fails_no_test_whose_database_is_in_memory(tmp_path):
    """The test's statement waits for the poll, and its rows are delivered."""
    settings = SETTINGS.replace(', "TEST": {"NAME": "test-db"}', "")
    site = new_site(tmp_path, settings=settings, test_orders=WRITES_DURING_A_POLL)
    assert "Ran 1 test" in site.run("-m", "django", "test", "--noinput").stderr


@pytest.mark.release
def test_a_test_on_the_configured_database_gets_its_run(tmp_path):
    """For a plain test case, Django creates no test database."""
    test_orders = DISCOVERED.replace("TransactionTestCase", "TestCase")
    test_orders = test_orders.replace("from django.test", "from unittest")
    site = new_site(tmp_path, settings=SETTINGS, test_orders=test_orders)
    site.run("-m", "django", "migrate")
    for _ in range(2):  # The first cluster's receipt does not hold the second one's outbox.
        check_discovery(site, "db")


SHARING = """
import tempfile
from django.test import TransactionTestCase
from raftoral.django import node

class Orders(TransactionTestCase):
    def setUp(self):
        if {is_clean}:
            folder = self.enterContext(tempfile.TemporaryDirectory())
            self.enterContext(self.settings(RAFTORAL={{"data": folder, "listen": "127.0.0.1:0", "groups": 1}}))
        node.start()
        self.addCleanup(node.stop)

    def test_one(self):
        print(len(node.list()))
        node.run("probe", timeout=60)
        node.stop()
        node.start()
        print(len(node.list()))

    test_two = test_three = test_one
"""


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("is_clean", [False, True])
def test_each_test_starts_without_the_runs_of_earlier_ones(tmp_path, is_clean):
    """A restart within a test keeps its runs."""
    site = new_site(tmp_path, settings=SETTINGS, test_orders=SHARING.format(is_clean=is_clean))
    done = site.run("-m", "django", "test", "--noinput", "--verbosity", "0")
    assert "".join(filter(str.isdigit, done.stdout.split())).startswith("010101")


WATCHED = """
import django
from django.utils.autoreload import StatReloader, autoreload_started

django.setup()
reloader = StatReloader()
autoreload_started.send(sender=reloader)
print(*sorted(each.name for each in reloader.watched_files() if "shop" in each.parts))
"""


def test_runserver_watches_workflows_that_are_not_imported(tmp_path):
    """A module that the lint has refused is not among those that Django watches by itself."""
    site = new_site(tmp_path, watched=WATCHED)
    (tmp_path / "shop/workflows").mkdir()
    for name in ("workflows/billing.py", "workflows/notes.txt", "views.py"):
        (tmp_path / "shop" / name).touch()
    assert site.run("watched.py").stdout.split() == ["__init__.py", "billing.py", "workflows.py"]
