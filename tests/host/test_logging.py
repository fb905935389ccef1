"""A command keeps the application's logging, and adds a handler only if the root logger has none."""

import json
import re

import pytest

from tests.host.log_setups import CASES
from tests.host.programs import Folder

pytestmark = pytest.mark.long

PROGRAM = """
import logging, logging.config, logging.handlers, queue, sys
from raftoral.cli.shared import logs
from raftoral.system.loggers import OwnLogger

audit, shop = logging.getLogger("raftoral.audit"), logging.getLogger("shop")
logs.set_up("info")
exec(sys.argv[1])
logs.on_imported()
OwnLogger(audit.name).info("own-info %s", "a\\x1bb")
OwnLogger(audit.name).error("own-error")
for level in ("info", "warning", "error"):
    getattr(logging.getLogger("shop"), level)(f"shop-{level}")
logs.tear_down()
if "listener" in globals():
    listener.stop()
"""

RECORDS = "own-info", "own-error", "shop-info", "shop-warning", "shop-error"


def console_of(tmp_path, code, **variables):
    """Return the console's lines, for an application whose import runs ``code``."""
    folder = Folder(tmp_path, program=PROGRAM)
    folder.env |= variables
    done = folder.run("program.py", code)
    return (done.stdout + done.stderr).splitlines()


def writers(lines):
    """Return who has written each of the `RECORDS`, in the letters of `CASES`."""

    def writer(line):
        if re.match(r"\d{4}-\d\d-\d\d ", line):
            assert line.isprintable()
            return "w"
        return "a" if line.startswith("APP") else "d"

    return "".join(
        "".join(writer(each) for each in lines if record in each) or "-" for record in RECORDS
    )


@pytest.mark.parametrize("case", CASES)
def test_the_applications_handlers_and_levels_decide(tmp_path, case):
    """The lines of our handler have their time, and are escaped."""
    code, expected = CASES[case]
    assert writers(console_of(tmp_path, code)) == expected


def test_only_the_variable_overrides_the_level_of_our_logger(tmp_path):
    """An operator can then debug without a deploy."""
    assert writers(console_of(tmp_path, CASES["our level"][0], RAFTORAL_LOG="info")) == "ww-ww"


def test_json_formats_only_our_handler(tmp_path):
    """The application's handler keeps its format."""
    lines = console_of(tmp_path, CASES["its own logger"][0], RAFTORAL_LOG_FORMAT="json")
    assert [json.loads(line)["level"] for line in lines[:2]] == ["info", "error"]
    assert lines[2:] == ["APP shop-warning", "APP shop-error"]


def test_a_command_in_a_program_leaves_its_logging_as_it_was(tmp_path):
    """As with Django's `call_command`."""
    program = """
    import logging
    from raftoral import cli

    def state():
        loggers = logging.root, logging.getLogger("raftoral")
        return [(each.level, [*each.handlers]) for each in loggers], logging.lastResort

    logging.basicConfig(filename="app.log", level="INFO")
    before = state()
    assert cli.main(["list", "--node", "unix:missing.sock"]) != 0
    assert state() == before
    """
    Folder(tmp_path, program=program).run("program.py")


RAISING = {
    "filter": "handler.addFilter(fail)",
    "handler": "handler.emit = fail",
    "factory": "logging.setLogRecordFactory(fail)",
}
RAISING_APP = """
import logging
from raftoral import BlockingNode, Compute, Log, Registry, activity, current_attempt, durable

def fail(*_, **__):
    raise LookupError("outside of a request")

handler = logging.FileHandler("app.log")
logging.basicConfig(handlers=[handler], level=logging.INFO, format="%(message)s")
{}

@activity(idempotent=True, remote=__name__ != "__main__")
def flaky() -> str:
    if current_attempt().attempt == 1:
        raise ConnectionRefusedError
    return "done"

@durable
def job():
    yield from Log("starting")
    return (yield from Compute("flaky", flaky))

nodes, workers = Registry.of(job), Registry.of(flaky)
if __name__ == "__main__":
    with BlockingNode(nodes, data=":memory:", listen="127.0.0.1:0") as node:
        print(node.run(job, timeout=30))
"""


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("part", RAISING)
def test_an_embedded_node_survives_logging_that_raises(tmp_path, part):
    """A filter for request ids does so on the node's threads."""
    done = Folder(tmp_path, app=RAISING_APP.format(RAISING[part])).run("app.py")
    assert done.stdout == "done\n"
    assert re.search(r"logging raised LookupError at \S+app.py:6, .* WARNING raftoral", done.stderr)


@pytest.mark.release
def test_commands_survive_logging_that_raises(tmp_path):
    """The step fails once on a worker."""
    folder = Folder(tmp_path, app=RAISING_APP.format(RAISING["filter"]))
    worker = "raftoral", "worker", "--app", "app.py:workers", "--node", "data"
    with folder.start(app="app.py:nodes"), folder.serve(*worker):
        done = folder.run("-m", "raftoral", "run", "job", "--wait", "--node", "data")
    assert "done" in done.stdout


BLOCKING = """
import asyncio, os, time

class Blocking(logging.Handler):
    def emit(self, record):
        while not os.path.exists("released"):
            time.sleep(0.02)
        with open("handled", "a") as file:
            print(record.getMessage(), asyncio._get_running_loop(), record.filename, file=file)

logging.getLogger().addHandler(Blocking(logging.WARNING))

@durable
def logging_job():
    items = ["rye"]
    logging.getLogger("shop").warning("short of %s", items)
    items.clear()
    return (yield from job())
"""


@pytest.mark.release
def test_a_blocked_handler_stalls_no_run_of_a_command(tmp_path):
    """It gets the record later, outside of any event loop, where Django allows queries."""
    folder = Folder(
        tmp_path, app=RAISING_APP.format(BLOCKING) + "everything = Registry.of(logging_job, flaky)"
    )
    with folder.start(app="app.py:everything"):
        done = folder.run("-m", "raftoral", "run", "logging_job", "--wait", "--node", "data")
        (tmp_path / "released").touch()
    assert "done" in done.stdout
    assert re.search(r"attempt 1 of flaky failed.* None attempts.py", folder.read("handled"))
    assert folder.read("handled").count("short of ['rye'] None app.py") == 1
