"""Builds workflows from their bodies, in real files, so that the lint and allow comments apply."""

from textwrap import indent

import pytest

from raftoral.registry.apps import load_file

HEAD = """\
from datetime import UTC
from decimal import Decimal
from urllib.parse import urlencode
from raftoral import (RESULT, TIMED_OUT, Callback, CallWorkflow, Checkpoint, Compute, ContinueAsNew, ForEach, Log,
    Now, Parallel, Race, ReceiveSignal, RunRef, Saga, Sleep, StartWorkflow, ThisRun, Update, Uuid, WorkflowFailed,
    SleepUntil, activity, run_version, scope, durable)
class Full(Exception): pass
class Shelf:
    books = []
@activity("books.lend")
def lend(book="atlas"): return book
@activity("books.refuse", raises=[Full])
def refuse(): raise Full
@activity("books.stamp")
def stamp(card): card["stamped"] = True
@activity("books.fine")
def fine(book: str, amount: Decimal, *, rebate: "Decimal | None" = None): pass
@activity("books.prolong")
def prolong(days: int, rate: float = 1, urgent: bool | None = None, shelf: int | str = 0): pass
@activity("books.nest")
def nest(): Sleep("1s")
def borrow(book="atlas"): return (yield from Compute(None, lend, book))
def renew(): yield from borrow()
def loan(): return Compute(None, lend)
def missing(books): return set(books) - {"atlas"}
def first(books): return list(books)[0]
@durable
def branch(): yield from Sleep("1s")
@durable
def library(again=False):
"""


@pytest.fixture
def write(tmp_path):
    """Return a function that writes the file of a body, and returns its path and its lines that end in ``#!``."""

    def write(body):
        path = tmp_path / f"library_{abs(hash((tmp_path, body)))}.py"
        text = HEAD + indent(f"yield from ()\n{body}\n", "    ")
        path.write_text(text)
        return path, [n for n, line in enumerate(text.splitlines(), 1) if line.endswith("#!")]

    return write


@pytest.fixture
def load(write):
    """Like `write`, with the module in place of the path."""

    def load(body):
        path, marked = write(body)
        return load_file(path), marked

    return load
