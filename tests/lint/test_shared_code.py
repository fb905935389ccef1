"""Code that workflows share is analysed once, and each of them gets the result that it would get alone."""

import ast

import pytest

from raftoral import Registry
from raftoral.lint.check import check_workflow
from raftoral.lint.modules import Project
from raftoral.lint.pieces import all_pieces_of, pieces_of
from raftoral.registry.apps import load_file

SHARED = """
import time
from dataclasses import dataclass
from raftoral import Checkpoint, Compute, Flow, ReceiveSignal, Saga, durable

RATES = (lambda each: each + 1,)

@dataclass
class Fare:
    miles: int
    seats: int = 1
    def total(self): return RATES[0](self.miles)

def cheapest():
    return Fare(1)

def late(fare: Fare):
    return fare.total() + time.time()

def book(fare: Fare) -> Flow[None]:
    yield from Checkpoint("state", late(fare))
    yield from Compute("book", "book")

def ping() -> Flow[None]:
    yield from ReceiveSignal("ping")
    yield from Compute("ping", "ping")
    yield from pong()

def pong() -> Flow[None]:
    yield from Compute("pong", "pong")
    yield from ping()
"""
TRIP = """
@durable("trip{0}", search=["state"])
def trip{0}() -> Flow[None]:
    try:
        yield from Saga({1})
    except KeyError:
        yield from Compute("ping", "again")
"""


def workflows_of(file, bodies):
    """Return a workflow for each body of a saga."""
    file.write_text(SHARED + "".join(TRIP.format(*each) for each in enumerate(bodies)))
    module = load_file(file)
    return [getattr(module, f"trip{number}") for number in range(len(bodies))]


def summary(checked):
    """Return everything that a registry takes from a check."""
    diagnostics = [each for report in checked.reports for each in report.diagnostics]
    mail = [each.name.value for each in checked.mail.receivers], checked.mail.complete
    return diagnostics, mail, pieces_of(checked.read), all_pieces_of(checked.read)


@pytest.mark.long
def test_a_workflow_gets_the_same_result_after_others(tmp_path):
    """Call chains, positional fields, messages and the keys of recursive helpers are its own."""
    bodies = ["book(Fare(1))", "book(Fare(1, 2))", "book(Fare(miles=1))", "ping()", "pong()"]
    workflows = workflows_of(tmp_path / "trips.py", bodies)
    alone = {each: summary(check_workflow(each)) for each in workflows}
    assert "called from `trip1`" in str(alone[workflows[1]][0])
    for order in (workflows, workflows[::-1]):
        project = Project()
        assert {each: summary(check_workflow(each, project)) for each in order} == alone


def test_a_further_workflow_reads_no_shared_code_again(tmp_path, monkeypatch):
    """Neither for the lint nor for the digests."""
    first, second = workflows_of(tmp_path / "twins.py", ["book(cheapest())"] * 2)
    registry = Registry(workflows=[first], lint=False)
    lines, fields_of = set(), ast.iter_fields

    def counted(node):
        lines.add(getattr(node, "lineno", 0))
        return fields_of(node)

    with monkeypatch.context() as patch:
        patch.setattr(ast, "iter_fields", counted)
        registry.add_workflow(second)
    assert min(filter(None, lines)) > (SHARED + TRIP).count("\n")
