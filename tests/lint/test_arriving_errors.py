"""A handler for a declared class is checked against each step of its `try`, and against the rules of 2.0."""

from textwrap import indent

import pytest

from raftoral import Registry
from raftoral.registry.apps import load_workflows
from tests.lint.advice import lint

CODE = """
from contextlib import suppress
from raftoral import *

class Declined(Exception): ...
class Expired(Declined): ...
class Refusal(WorkflowFailed): ...
Alias = Declined
ERRORS = (KeyError, Declined)

@activity("arriving.charge", raises=(Declined,))
def charge(): ...

def check(card):
    if card:
        raise Declined

def pay():
    yield from Compute(None, charge)

def careful(card):
    try:
        check(card)
        yield from pay()
    except Declined:
        pass

@durable
def passing():
    yield from pay()

@durable(raises=(Declined,))
def declaring():
    yield from pay()

@durable(raises=(Expired,))
def expiring():
    yield from Compute("b", "b").raises(Expired)

@durable
def above():
    yield from CallWorkflow("c", passing)

@durable
def handling():
    try:
        yield from pay()
    except Declined:
        pass

@durable
def refusing():
    yield from ()
    raise Refusal("Refusal")

def guarded(flow):
    try:
        yield from flow() if callable(flow) else flow
    except WorkflowFailed:
        pass

def payment():
    return Compute(None, charge)

@durable
def w(card):
{}
"""
STEP = "yield from Compute(None, charge)"
OWN = f"check(card); {STEP}"
FAILED = "\nexcept WorkflowFailed: pass"


def guard(body, caught="Declined", more=""):
    """Return a `try` statement."""
    return f"try:\n{indent(body, '    ')}\nexcept {caught}: pass{more}"


def call(child):
    """Return the call of a child."""
    return f"yield from CallWorkflow('c', {child})"


def write(body, tmp_path):
    """Return the file of a workflow."""
    file = tmp_path / f"arriving_{tmp_path.name}.py"
    file.write_text(CODE.format(indent(body, "    ")))
    return file


@pytest.mark.parametrize(
    ("body", "is_reported"),
    [
        (guard(f"{STEP}; {call('passing')}"), True),
        (guard(f"{STEP}; {call('passing')}", more=FAILED), True),
        (guard(f"{STEP}; {call('above')}", "Expired"), True),
        (guard(f"{STEP}; {call(repr('declaring'))}"), True),
        (guard(f"{OWN}; {call('passing')}"), True),
        (guard(call("passing"), "ERRORS"), True),
        (guard(call("passing")), True),
        (guard(f"{STEP}; {call('passing')}").replace("except", "except*"), True),
        (
            guard(f"{STEP}; yield from ForEach('e', card, lambda _: CallWorkflow('c', passing))"),
            True,
        ),
        (guard(f"{STEP}.raises(Refusal); {call('refusing')}", "Refusal"), True),
        (guard(f"{STEP}; yield from Compute('b', 'b').raises(Expired)"), True),
        (f"with suppress(Declined):\n    {call('passing')}", True),
        (guard(f"{STEP}; {call('declaring')}"), False),
        (guard(f"{STEP}; {call('expiring')}", "(Expired, Declined)"), False),
        (guard(call("passing"), "ERRORS", FAILED), False),
        (guard(f"{STEP}; {call('handling')}"), False),
        (guard(f"{STEP}; {call('refusing')}"), False),
        (guard(f"{OWN}; {call('passing')}", more=FAILED), False),
        (guard(f"{STEP}\n{guard(call('passing'), 'WorkflowFailed')}"), False),
        (
            guard(f"{STEP}; yield from Compute('b', 'b').raises(Expired)", "(Expired, Declined)"),
            False,
        ),
    ],
)
def test_a_step_whose_error_misses_the_handler(body, is_reported, tmp_path):
    """Another step, or the workflow's own code, may reach it."""
    found = [each.severity for each in lint(write(body, tmp_path)) if each.code == "RPY28"]
    assert found == ["error"] * is_reported


@pytest.mark.parametrize(
    ("child", "is_reported"),
    [
        (f"e = Compute(None, charge)\n{guard('yield from e')}", False),
        (f"def attempt(): {STEP}\n{guard('yield from attempt()')}", False),
        (f"attempt = lambda: pay()\n{guard('yield from attempt()')}", False),
        ("yield from guarded(pay)", False),
        ("yield from guarded(pay())", False),
        ("yield from guarded(payment())", False),
        ("yield from guarded(Compute(None, charge))", False),
        ("yield from guarded(CallWorkflow('c', passing))", False),
        ("yield from Parallel('p', guarded(pay))", False),
        ("e = Parallel('p', a=pay()); yield from e.tolerate(1)", False),
        (f"class Quiet: ...\nwith Quiet(): {STEP}", False),
        ("e = Compute(None, charge); yield from e", True),
        (f"def attempt(): {STEP}\nyield from attempt()", True),
        ("yield from payment()", True),
        ("yield from Parallel('p', a=pay())", True),
        ("yield from Parallel('p', *[pay() for _ in range(2)])", True),
        ("yield from ForEach('e', [1], pay)", True),
    ],
)
def test_a_step_counts_where_it_is_yielded(child, is_reported, tmp_path):
    """A child may write a step in one place, and handle its error in another."""
    file = write(guard(f"{STEP}; {call('child')}", more=FAILED), tmp_path)
    file.write_text(f"{file.read_text()}\n@durable\ndef child():\n{indent(child, '    ')}\n")
    assert [each.code for each in lint(file)].count("RPY28") == is_reported


TESTED = f"try: {STEP}\nexcept WorkflowFailed as error:\n    "


@pytest.mark.parametrize(
    ("body", "needs_classes"),
    [
        (guard(STEP), True),
        (guard(STEP, more=FAILED), True),
        (guard(STEP).replace("except", "except*"), False),
        (guard(STEP, "(Declined, WorkflowFailed)"), False),
        (guard(STEP) + "  # raftoral: allow RPY28 because the step fails the run", False),
        (guard(OWN), False),
        (guard(f"card.refresh(); {STEP}"), False),
        (guard(OWN, "(Expired, Declined)").replace("except", "except*"), False),
        (guard(STEP, "Alias"), False),
        (guard(STEP, "ERRORS"), False),
        (guard(OWN, more="\nexcept WorkflowFailed: raise"), False),
        (guard("check(card); yield from Parallel('p', pay(), pay())"), False),
        ("yield from careful(card)", False),
        (f"with suppress(Declined):\n    {STEP}", False),
        (f"{TESTED}return isinstance(error, Declined)", False),
        (f"{TESTED}match error:\n        case Declined(): pass", False),
    ],
)
def test_a_workflow_that_needs_the_newest_rules(body, needs_classes, tmp_path):
    """Only one that the lint of release 2.0 has refused does."""
    [flow] = [each for each in load_workflows(str(write(body, tmp_path))) if each.name == "w"]
    mail = Registry.of(flow).mailboxes["w", 1]._lint_result
    assert bool(mail.caught) == needs_classes


def test_no_handler_needs_the_newest_rules_without_the_lint(tmp_path):
    """Release 2.0 has run such code."""
    file = write(guard(STEP), tmp_path)
    [flow] = [each for each in load_workflows(str(file)) if each.name == "w"]
    assert not Registry.of(flow, lint=False).mailboxes["w", 1]._lint_result.caught
