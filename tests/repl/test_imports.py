"""Imported children and delivered steps, in test blocks and in the REPL."""

from pathlib import Path

import pytest

from raftoral.errors import UsageError
from tests.repl.workbench import edit, opened, typed

LIBRARY = """import "../types.rwf" as types
record Ticket { n: int }
activity audit(n: int) -> Ticket timeout 5s idempotent
workflow remote version 1 ()
workflow inner version 1 (n: int) -> int { compute ticket = audit(n) return ticket.n }
workflow gate version 1 () -> int {
  signal go(n: int)
  await go as sent
  call n = inner(sent.n * types.TWO)
  return n
}
"""
MAIN = """import "lib/gate.rwf" as lib
error Odd
fn half(n: int) -> int { require n % 2 == 0 else Odd() return n // 2 }
workflow main version 1 () -> int { call x = lib.gate() return x }
workflow child version 1 () -> int { signal card(n: int) await card as c return c.n }
workflow parent version 1 () -> int {
  start id = child()
  send child(id).card(4)
  send child("other").card(5)
  await child(id) as n
  return n
}
workflow desk version 1 () { update ask(n: int) -> int await ask as a answer half(a.n) }
workflow fan version 1 () { for key in [3, 2, 1] by key parallel { call lib.inner(key) } }
"""
DESK = """from raftoral import Update, WorkflowFailed, durable

def half(n):
    if n % 2:
        raise WorkflowFailed("Odd")
    return n // 2

@durable
def desk():
    yield from Update("ask", int, half)
"""


@pytest.fixture(autouse=True)
def _project(_folder):
    Path("lib").mkdir()
    files = {
        "lib/gate.rwf": LIBRARY,
        "types.rwf": "const TWO = 2",
        "main.rwf": MAIN,
        "desk.py": DESK,
    }
    for name, text in files.items():
        Path(name).write_text(text)


def add_test(workflow, lines):
    """Give the main file a test."""
    Path("main.rwf").write_text(f'{MAIN}test "t" for {workflow} {{ {lines} }}')


@pytest.mark.long
def test_an_imported_child_runs_in_a_draft_and_in_its_recorded_test():
    """It runs at once, and a reload keeps it."""
    session = opened("main.rwf")
    assert "the child x waits for signal go" in typed(session, "new main()")
    typed(session, "signal go(3)", "answer result = Ticket(n: 7)", "reload")
    test = typed(session, 'record-test "t"')
    for line in (
        "mock lib.gate real",
        "signal lib.gate.go(n: 3)",
        "lib.Ticket(n: 7)",
        "lib.audit(n: 6)",
    ):
        assert line in test


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ("", "or `mock lib.gate real` to run it"),
        ("at 1s signal lib.gate.go(1)", "add `mock lib.gate real`"),
        ("mock lib.audit real", "cannot run an activity"),
        ("mock lib.remote real", "only a contract"),
        ("mock gate real", "did you mean `lib.gate`?"),
        ("mock lib.gate real mock lib.gate returns 1", "both real and mocked"),
    ],
)
def test_a_child_that_cannot_run_is_named(lines, message):
    """The message says what to write."""
    add_test("main", lines)
    try:
        session = opened("main.rwf")
        output = session.draft.problem or typed(session, "tests")
    except UsageError as error:
        output = str(error)
    assert message in output


@pytest.mark.long
def test_a_crash_keeps_the_order_of_children(raftoral):
    """Their keys are not in alphabetical order."""
    add_test("fan", "mock lib.inner real mock lib.audit returns lib.Ticket(n: 1)")
    assert "FAIL" not in raftoral("test main.rwf --crash every --coverage")


def test_only_a_step_that_was_not_delivered_is_reported():
    """The other one reaches the child."""
    output = typed(opened("main.rwf"), "new parent()")
    assert output.count("not delivered") == 1
    assert "signal card to run other" in output
    assert "completed 4" in output


@pytest.mark.parametrize("commands", [[], ["open id", "up"], ["new"]])
def test_an_edited_message_replaces_the_recorded_one(commands):
    """The child of an opened test gets only the new one."""
    add_test("parent", "")
    session = opened("main.rwf", *commands)
    edit("main.rwf", "card(4)", "card(6)")
    typed(session, "reload")
    assert session.run.root.children["id"].trace.events[-1].value == 6


def test_a_script_delivers_too(raftoral):
    """The child gets its signal."""
    assert "completed 4" in raftoral("debug main.rwf --script -", "new parent()")


@pytest.mark.parametrize(
    ("file", "lines"),
    [
        ("main.rwf", ["ask(n: 3) fails Odd()", "ask(n: 4) returns 2"]),
        ("desk.py", ['responses[0].name == "Odd"', "responses[1] == 2"]),
    ],
)
def test_a_recorded_test_asserts_responses_and_refusals(file, lines):
    """In both languages."""
    test = typed(opened(file, "new desk()", "update ask(3)", "update ask(4)"), 'record-test "t"')
    assert [line for line in lines if line not in test] == []


def test_a_declaration_gets_advice():
    """`var` is no misspelled command."""
    with pytest.raises(UsageError, match="type `let NAME = EXPR`"):
        opened("main.rwf", "var j = 1")
