"""The law of the log queue: a blocked handler stalls neither the node nor its exit, and no value leaks."""

import io
import logging
import os
import re
import subprocess
import sys
import threading
import weakref
from contextvars import ContextVar
from logging.handlers import MemoryHandler

import pytest

from raftoral import Client
from raftoral.cli.shared import log_queue, logs
from raftoral.system.loggers import OwnLogger
from tests.host.programs import TIMEOUT_S, Folder
from tests.waiting import until

CARD = "card-number"

APP = """
import contextvars, logging, os, threading, time
from raftoral import Compute, Log, activity, durable
from raftoral.cli.shared import log_queue

tenant = contextvars.ContextVar("tenant")
shop = logging.getLogger("shop")

class Blocked(logging.Handler):
    def emit(self, record):
        while not os.path.exists("released"):
            time.sleep(0.01)

if os.environ["BLOCKED"] == "for good":
    log_queue.EXIT_S = 0.1
file = logging.FileHandler("app.log")
file.addFilter(lambda record: setattr(record, "tenant", tenant.get("-")) or True)
logging.basicConfig(handlers=[file, Blocked(logging.WARNING)], level="INFO", format="%(tenant)s %(message)s")

@activity
def charge(card: str) -> None:
    raise ValueError(card)

@durable
def pay(card: str):
    tenant.set("acme")  # raftoral: allow RPY16 because only the log reads it
    shop.error("shop-error")
    order = {"items": 1}
    shop.warning("order %s", [order])
    shop.warning({"order": order})
    order["card"] = card
    yield from Log(card)
    yield from Compute("charge", charge, card)
"""


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize("blocked", ["until the stop", "for good"])
def test_a_blocked_handler_stalls_no_run_and_no_exit(tmp_path, blocked):
    """The cluster is encrypted, so the card must reach no log, also from records that are written after the stop."""
    folder = Folder(tmp_path, app=APP)
    folder.env |= {"BLOCKED": blocked}
    folder.run("-m", "raftoral", "keys", "create", "keys.json")
    words = [
        "start",
        "--app",
        "app.py",
        "--data",
        "data",
        "--groups",
        "1",
        "--encryption",
        "keys.json",
    ]
    command = [sys.executable, "-m", "raftoral", *words, "--listen", "127.0.0.1:0"]
    with (
        (tmp_path / "console").open("a") as out,
        subprocess.Popen(command, cwd=tmp_path, env=folder.env, stdout=out, stderr=out) as node,
    ):
        try:
            until(lambda: [*tmp_path.glob("data/*.sock")] or node.poll() is not None)
            assert node.poll() is None, folder.read("console")
            with Client(f"unix:{next(tmp_path.glob('data/*.sock'))}", patience=TIMEOUT_S) as client:
                until(lambda: client.definitions())
                client.start("pay", CARD, id="pay-one")
                until(lambda: client.show("pay-one").holds)
            node.terminate()
            if blocked == "until the stop":
                until(lambda: not [*tmp_path.glob("data/*.sock")])
                (tmp_path / "released").touch()
            assert node.wait(TIMEOUT_S) == 0
        finally:
            node.kill()
    text, console = folder.read("app.log"), folder.read("console")
    assert CARD not in text + console
    assert ("a slow log handler has held back" in console) == (blocked == "for good")
    assert "acme shop-error\nacme order [{'items': 1}]\nacme {'order': {'items': 1}}\n" in text
    assert "is held" in text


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
    """Yield a logger, its slow handler in the middle of a call, and the queue."""
    log, gate, queue = OwnLogger("raftoral.node"), Gate(), log_queue.LogQueue()
    log.logger = logging.Logger(log.name)  # pytest's handlers would keep the records.
    log.logger.addHandler(gate)
    try:
        log.error("first")
        until(lambda: gate.records)
        yield log, gate, queue
    finally:
        gate.is_open.set()
        queue.stop()


def test_a_lagging_record_keeps_no_frame(blocked, monkeypatch):
    """Neither by its exception nor by its arguments. The handler still gets the traceback's text."""
    log, gate, queue = blocked
    monkeypatch.setattr(log_queue, "LAG_S", -1)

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
    queue.stop()
    text = logging.Formatter().format(gate.records[1])
    assert re.fullmatch(r"failed: too large\n.*in fail\n.*ValueError: too large", text, re.DOTALL)


class Remote(logging.Handler):
    """Writes to a stream, but waits in the queue like a handler for mail or HTTP."""

    def __init__(self, stream):
        super().__init__()
        self.stream = stream

    def emit(self, record):
        """Write one line."""
        print(self.format(record), file=self.stream, flush=True)


@pytest.fixture
def late(blocked):
    """Return a logger, a handler behind the blocked one, and a function that releases that and returns the text."""
    log, gate, queue = blocked
    handler = Remote(stream := io.StringIO())
    log.logger.addHandler(handler)

    def written():
        assert not stream.getvalue()
        gate.is_open.set()
        queue.stop()
        return stream.getvalue()

    return log, handler, written


class Masked(dict):
    """Hides its values."""

    def __repr__(self):
        return "masked"


def test_a_masking_repr_applies_everywhere(blocked, late):
    """As the message, as an argument, and inside another container. Also for a handler that gets the fields."""
    log, _, written = late
    secret = Masked(card=CARD)
    for message, *args in [[secret], ["%s", secret], [{"in": [secret]}], ["%s", [secret]]]:
        log.error(message, *args)
    expected = ["masked", "masked", "{'in': [masked]}", "[masked]"]
    assert written().splitlines() == expected
    assert [each.getMessage() for each in blocked[1].records[1:]] == expected


@pytest.mark.parametrize("form", ["argument", "mapping", "message"])
def test_a_later_change_does_not_reach_the_log(late, form):
    """The code adds a secret to what it has logged."""
    log, _, written = late
    items = ["rye"]
    log.error(
        *{"argument": ["%s", items], "mapping": ["%(a)s", {"a": items}], "message": [{"a": items}]}[
            form
        ]
    )
    items.append(CARD)
    assert "['rye']" in written()


def test_a_handler_that_reads_fields_gets_those_that_were_logged(blocked):
    """Such as one for Fluentd."""
    log, gate, queue = blocked
    log.error(event := {"event": "charged"})
    event["card"] = CARD
    gate.is_open.set()
    queue.stop()
    assert gate.records[1].msg == {"event": "charged"}


def _redact(record):
    fields = record.msg if isinstance(record.msg, dict) else record.args
    if isinstance(fields, dict):
        setattr(record, "msg" if fields is record.msg else "args", {**fields, "card": "***"})
    else:
        record.args = ("***",) * len(fields)
    return record


class _Redacting(logging.Formatter):
    def format(self, record):
        return super().format(_redact(record))


class _RedactingCopy(logging.Formatter):
    def format(self, record):
        return super().format(_redact(logging.makeLogRecord(vars(record))))


REDACTIONS = {
    "a filter of the logger": lambda log, _: log.logger.addFilter(_redact),
    "a filter of the handler": lambda _, handler: handler.addFilter(_redact),
    "a formatter": lambda _, handler: handler.setFormatter(_Redacting()),
    "a formatter that copies": lambda _, handler: handler.setFormatter(_RedactingCopy()),
    "handle": lambda _, handler: setattr(
        handler, "handle", lambda record: handler.emit(_redact(record))
    ),
}


@pytest.mark.parametrize("where", REDACTIONS)
def test_a_redaction_gets_the_arguments(late, where):
    """Filters apply even if they are removed while the record waits, as a stopping node does with its own."""
    log, handler, written = late
    REDACTIONS[where](log, handler)
    log.error("%s", CARD)
    log.error("%s", [CARD])
    log.error("%(card)s", {"card": CARD})
    log.error({"card": CARD})
    log.logger.filters, handler.filters = [], []
    assert written().splitlines() == ["***", "***", "***", "{'card': '***'}"]


@pytest.mark.parametrize("kind", [logging.StreamHandler, Remote])
def test_a_handler_may_redact_plain_data_in_its_emit(blocked, kind):
    """Whether it writes at once or waits."""
    log, gate, queue = blocked

    class Redacting(kind):
        def emit(self, record):
            super().emit(_redact(record))

    log.logger.addHandler(Redacting(stream := io.StringIO()))
    log.error("%s", {"card": CARD, "items": ["rye"]})
    gate.is_open.set()
    queue.stop()
    assert stream.getvalue() == "{'card': '***', 'items': ['rye']}\n"


def test_a_buffer_uses_the_redacting_formatter_of_its_target(blocked, late):
    """Its own formatter would put the object's text into the message."""
    log, handler, written = late
    handler.setFormatter(_Redacting())
    log.logger.handlers[-1] = MemoryHandler(1, target=handler)
    log.error("%s", ValueError(CARD))
    assert written() == "***\n"


def test_a_buffer_uses_the_redacting_filter_of_its_target(blocked, late):
    """The filter gets the arguments, and not their text."""
    log, handler, written = late

    def redact(record):
        record.args = tuple("***" if isinstance(each, ValueError) else each for each in record.args)
        return True

    handler.addFilter(redact)
    log.logger.handlers[-1] = MemoryHandler(1, target=handler)
    log.error("%s", ValueError(CARD))
    assert written() == "***\n"


def test_a_restart_does_not_wait_for_a_stuck_flush(monkeypatch):
    """Nor does the flush run on the caller's event loop, where Django refuses queries."""
    threads, released = [], threading.Event()
    monkeypatch.setattr(log_queue, "EXIT_S", 0.01)
    monkeypatch.setattr(
        logging, "shutdown", lambda: threads.append(threading.current_thread()) or released.wait()
    )
    logs.shut_down()
    released.set()
    assert until(lambda: threads) != [threading.current_thread()]


@pytest.mark.parametrize("lag", [-1, 1e6])
@pytest.mark.parametrize("where", ["filter", "formatter"])
def test_an_omitted_traceback_stays_out(late, monkeypatch, where, lag):
    """Also while the queue lags."""
    log, handler, written = late
    monkeypatch.setattr(log_queue, "LAG_S", lag)
    if where == "filter":
        handler.addFilter(lambda record: setattr(record, "exc_info", None) or True)
    else:
        handler.setFormatter(logging.Formatter())
        handler.formatter.formatException = lambda _: ""
    log.error("failed: %s", [1], exc_info=ValueError(CARD))
    assert written() == "failed: [1]\n"


def test_levels_and_filters_apply_once_and_in_the_callers_context(late):
    """A filter that counts or drops duplicates must not see a record twice."""
    log, handler, written = late
    request, seen = ContextVar("request"), []
    handler.setLevel(logging.ERROR)
    handler.addFilter(lambda record: seen.append(request.get()) or record.msg != "dropped")
    request.set("r-1")
    log.warning("too low")
    log.error("dropped")
    log.error("kept")
    assert (written(), seen) == ("kept\n", ["r-1", "r-1"])


def test_a_handler_that_raises_ends_no_listener(blocked, late, capsys):
    """The report has no arguments."""
    log, _, written = late
    log.logger.handlers.insert(0, broken := logging.Handler())
    assert type(broken).emit is logging.Handler.emit  # It raises `NotImplementedError`.
    log.error("%s", CARD)
    assert written() == f"{CARD}\n"
    report = capsys.readouterr().err
    assert "NotImplementedError" in report
    assert CARD not in report


def test_caplog_gets_the_records(caplog):
    """With their arguments, and the place of the call."""
    queue = log_queue.LogQueue()
    OwnLogger("raftoral.node").warning("run %s", "r-1")
    queue.stop()
    assert [(each.args, each.pathname) for each in caplog.records] == [(("r-1",), __file__)]


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_fork_writes_at_once(blocked, tmp_path):
    """It has no listener, and does not wait for its parent's records."""
    log, _, queue = blocked
    log.logger.handlers = [handler := Remote((tmp_path / "log").open("a"))]
    log.error("of the parent")
    if (child := os.fork()) == 0:
        try:
            log.error("of the child")
            queue.abandon()
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert (tmp_path / "log").read_text() == "of the child\n"
    blocked[1].is_open.set()
    queue.stop()
    handler.stream.close()


def test_a_full_queue_drops_and_counts(blocked, monkeypatch, capsys):
    """Only the first caller waits for room."""
    log, gate, queue = blocked
    monkeypatch.setattr(log_queue, "RECORDS_MAX", 2)
    monkeypatch.setattr(log_queue, "STUCK_S", 0)
    for number in range(3):
        log.error("record %s", number)
    monkeypatch.setattr(log_queue, "STUCK_S", 1e6)
    log.error("does not wait")
    gate.is_open.set()
    queue.stop()
    assert [each.getMessage() for each in gate.records] == ["first", "record 0", "record 1"]
    assert "has held back 2 records" in capsys.readouterr().err


def test_a_burst_waits_for_a_quick_handler(blocked, monkeypatch):
    """No record is lost, and they keep their order."""
    log, gate, queue = blocked
    monkeypatch.setattr(log_queue, "RECORDS_MAX", 60)
    monkeypatch.setattr(log_queue, "STUCK_S", 1e6)
    gate.is_open.set()
    for number in range(500):
        log.error("%s", number)
    queue.stop()
    assert [each.args[0] for each in gate.records[1:]] == [*range(500)]


def test_a_process_that_continues_still_delivers(blocked, monkeypatch):
    """After `call_command`, the handler keeps its lock and gets the records that have waited."""
    log, gate, queue = blocked
    monkeypatch.setattr(log_queue, "EXIT_S", 0)
    lock = gate.lock
    log.error("second")
    queue.stop()
    gate.is_open.set()
    until(lambda: len(gate.records) == 2)
    assert gate.lock is lock


@pytest.mark.parametrize("kind", [logging.Handler, logging.StreamHandler])
def test_a_filter_that_raises_at_once_runs_again_on_the_thread(kind):
    """Django refuses a query on a node's loop. Earlier filters run once, and later handlers get the record too."""
    seen, logging_thread = [], threading.current_thread()

    class Mail(kind):
        def emit(self, record):
            seen.append(record.getMessage())

    def queries(record):
        if threading.current_thread() is logging_thread:
            raise RuntimeError("not on this thread")
        record.args = ("***",)
        return True

    mail, later = Mail(), io.StringIO()
    mail.filters = [lambda _: seen.append("counted") or True, queries]
    log = OwnLogger(f"tests.filters.{kind.__name__}")
    log.logger.handlers, log.logger.propagate = [mail, logging.StreamHandler(later)], False
    queue = log_queue.LogQueue()
    try:
        log.error("held %s", ValueError(CARD))
    finally:
        queue.stop()
    assert seen == ["counted", "held ***"]
    assert "held" in later.getvalue()
