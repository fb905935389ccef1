"""The law of slow log handlers: one that is blocked holds back only other slow handlers, and not the exit."""

import logging
import re
import subprocess
import sys
import threading
import weakref

import pytest

from raftoral import Client
from raftoral.cli.shared import log_thread
from raftoral.system.loggers import OwnLogger
from tests.host.log_setups import CASES, CONSOLE, LOGURU, QUEUE
from tests.host.programs import TIMEOUT_S, Folder
from tests.waiting import until

CARD = "card-number"
FILE = "file = logging.FileHandler('app.log'); logging.root.addHandler(file); "
REWRITING = "logging.getLogger('shop').addFilter(lambda record: setattr(record, 'msg', f'! {record.msg}') or True)"
CONFIGURATIONS = {name: code for name, (code, _) in CASES.items()} | {
    "loguru with a file": LOGURU + "logger.add('app.log', format='{message}')",
    "a queue with a file": CONSOLE + QUEUE + "listener.handlers += (logging.FileHandler('app.log'),)",
    "a formatter of fields": FILE + "file.format = lambda record: f'{isinstance(record.msg, dict)} {record.msg}'",
    "a context variable": FILE + "file.format = lambda record: f'{tenant.get(None)} {record.getMessage()}'",
    "a filter that rewrites": FILE + REWRITING,
}  # fmt: skip

APP = """
import atexit, contextvars, logging, logging.config, logging.handlers, os, queue, sys, threading
from raftoral import Compute, Log, activity, durable
from raftoral.cli.shared import log_thread

log_thread.EXIT_S = 0.1
audit = logging.getLogger("raftoral.audit")
tenant = contextvars.ContextVar("tenant")
exec(os.environ["CONFIGURATION"])
shop = logging.getLogger("shop")
if "listener" in globals():
    atexit.register(listener.stop)

class Blocked(logging.Handler):
    def emit(self, record):
        threading.Event().wait()

if os.environ["BLOCKED"]:
    logging.root.addHandler(Blocked(logging.WARNING))

@activity
def charge(card: str) -> None:
    raise ValueError(card)

@durable
def pay(card: str):
    tenant.set("acme")  # raftoral: allow RPY16 because only the log reads it
    shop.error("shop-%s", "error")
    shop.warning({"shop-field": 1})
    shop.info("shop-info")
    yield from Log(card)
    yield from Compute("charge", charge, card)
"""


def logs_of(path, configuration, *, json=False, keys=False, blocked=False):
    """Hold a step under `raftoral start`, and stop it. Return the run's lines in the console and in each file."""
    path.mkdir()
    folder = Folder(path, app=APP)
    folder.env |= {"CONFIGURATION": configuration, "BLOCKED": "yes" if blocked else ""}
    folder.env |= {"COLUMNS": "1000", "RAFTORAL_LOG_FORMAT": "json" if json else ""}
    words = ["start", "--app", "app.py", "--data", "data", "--groups", "1"]
    words += ["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]
    if keys:
        folder.run("-m", "raftoral", "keys", "create", "keys.json")
        words += ["--encryption", "keys.json"]
    command = [sys.executable, "-m", "raftoral", *words]
    with (
        (path / "console").open("a") as console,
        subprocess.Popen(command, cwd=path, env=folder.env, stdout=console, stderr=console) as node,
    ):
        try:
            until(lambda: "serves peers" in folder.read("console") or node.poll() is not None)
            assert node.poll() is None, folder.read("console")
            with Client(folder.url()) as client:
                client.start("pay", CARD, id="pay-one")
                until(lambda: client.show("pay-one").holds)
            node.terminate()
            assert node.wait(TIMEOUT_S) == 0
        finally:
            node.kill()
    texts = {name: folder.read(name) for name in ("console", "app.log", "a.log")}
    assert not keys or CARD not in "".join(texts.values())
    return {name: lines_of_run(text, path) for name, text in texts.items()}


def lines_of_run(text, path):
    """Return the lines about the run, without what differs between two processes."""
    lines = re.sub(r"\d+", "0", text.replace(str(path), "")).splitlines()
    return sorted(each for each in lines if "pay-one" in each or "shop-" in each)


@pytest.mark.long
@pytest.mark.in_ci("loguru with a file-json", "a filter that rewrites-keys")
@pytest.mark.parametrize("mode", ["plain", "json", "keys"])
@pytest.mark.parametrize("name", CONFIGURATIONS)
def test_a_blocked_handler_changes_no_file_and_no_console(tmp_path, name, mode):
    """It is still blocked at the stop. The process ends, no value leaks, and JSON changes no file either."""
    code = CONFIGURATIONS[name]
    options = {"json": mode == "json", "keys": mode == "keys"}
    expected = logs_of(tmp_path / "alone", code, **options)
    assert any("shop-error" in each for each in expected["console"])
    assert any("is held" in each for each in expected["console"])
    assert logs_of(tmp_path / "beside", code, blocked=True, **options) == expected
    if mode == "json":
        plain = logs_of(tmp_path / "plain", code)
        assert {**expected, "console": []} == {**plain, "console": []}


class Gate(logging.Handler):
    """Keeps its records, and blocks until it is opened."""

    def __init__(self):
        super().__init__()
        self.is_open = threading.Event()
        self.records = []

    def emit(self, record):
        """Keep the record, and wait."""
        self.records.append(record)
        self.is_open.wait()


@pytest.fixture
def blocked():
    """Yield a logger, its slow handler in the middle of a call, and the log thread."""
    log, gate, thread = OwnLogger("raftoral.node"), Gate(), log_thread.LogThread()
    log.logger = logging.Logger(log.name)  # pytest's handlers would keep the records.
    log.logger.addHandler(gate)
    try:
        log.error("first")
        until(lambda: gate.records)
        yield log, gate, thread
    finally:
        gate.is_open.set()
        thread.close()


def test_a_lagging_record_keeps_no_frame(blocked, monkeypatch):
    """Neither by its exception nor by its arguments. The handler still gets the traceback's text."""
    log, gate, thread = blocked
    monkeypatch.setattr(log_thread, "LAG_S", -1)

    def fail(document):
        raise ValueError("too large")

    document = Gate()
    alive = weakref.ref(document)
    try:
        fail(document)
    except ValueError as error:
        log.exception("failed: %s", error)  # noqa: TRY401
    del document
    assert alive() is None
    gate.is_open.set()
    thread.close()
    text = logging.Formatter().format(gate.records[1])
    assert re.fullmatch(r"failed: too large\n.*in fail\n.*ValueError: too large", text, re.DOTALL)


def test_logging_a_subclass_of_list_does_not_change_it(blocked):
    """A copy by `copy.copy` would share its attributes, and call its `append`."""

    class Cart(list):
        def append(self, item):
            self.added.add(len(self.added))
            super().append(item)

    log, _, _ = blocked
    log.logger.name = "shop"
    cart = Cart()
    cart.added = set()
    cart.append("rye")
    log.error({"cart": cart})
    assert cart.added == {0}


def test_a_dict_keeps_its_fields_and_a_filter_may_redact_them(blocked):
    """The workflow changes its list while the record waits."""
    log, gate, thread = blocked
    log.logger.name = "shop"
    items = ["rye"]
    log.error({"card": "4111", "items": items})
    items.clear()
    gate.is_open.set()
    thread.close()
    record = gate.records[1]
    record.msg["card"] = "****"  # As the handler's filter would.
    assert record.getMessage() == "{'card': '****', 'items': ['rye']}"


def test_a_full_queue_drops_and_counts(blocked, monkeypatch, capsys):
    """Only the first caller waits for room."""
    log, gate, thread = blocked
    monkeypatch.setattr(log_thread, "RECORDS_MAX", 2)
    monkeypatch.setattr(log_thread, "STUCK_S", 0)
    for number in range(3):
        log.error("record %s", number)
    monkeypatch.setattr(log_thread, "STUCK_S", 1e6)
    log.error("does not wait")
    gate.is_open.set()
    thread.close()
    assert [each.getMessage() for each in gate.records] == ["first", "record 0", "record 1"]
    assert "has not received 2 records" in capsys.readouterr().err


def test_a_process_that_continues_still_delivers(blocked, monkeypatch):
    """After `call_command`, the handler keeps its lock and gets the records that have waited."""
    log, gate, thread = blocked
    monkeypatch.setattr(log_thread, "EXIT_S", 0)
    lock = gate.lock
    log.error("second")
    thread.close()
    gate.is_open.set()
    until(lambda: len(gate.records) == 2)
    assert gate.lock is lock
