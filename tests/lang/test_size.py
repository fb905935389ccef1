"""The largest history: what is said before a run begins is true of the run."""

from __future__ import annotations

import pytest

from raftoral.errors import WorkflowFailed
from raftoral.lang import verify
from raftoral.lang.check import size
from raftoral.lang.compile import compile_source
from raftoral.lang.source import Source
from raftoral.replay import history
from raftoral.testing import Takes
from tests.lang.driving import unit
from tests.lang.worlds import HEAD, world

CHILD = "workflow child version 1 (n: int) -> int { sleep 1h return n }\n"


def largest(text: str) -> str:
    """Return what is said of the workflow `w` of a text."""
    return str(size.max_history_size(verify.decode(unit(HEAD + text, "w").ir).body))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("body", "said"),
    [
        ("", "2 events"),
        ("let x = 1 log text(x)", "3 events"),
        ("checkpoint c = 1 c = 2", "4 events"),
        ("compute a.b(1)", "3 events"),
        ("compute a.b(1) retry 5", "7 events"),
        ('compute a.b(1) retry 5 limit "q"', "7 events"),
        ('compute a.b(1) at_most_once limit "q" by "k"', "4 events"),
        ("compute a.b(1) at_most_once", "4 events"),
        ("compute a.b(1) retry 3 on Interrupted at_most_once", "8 events"),
        ("compute a.b(1) retry 3 deadline 1h", "6 events"),
        ("sleep 1s sleep until self.started", "6 events"),
        ("await s as v timeout 1h else { log text(1) }", "5 events"),
        ("if xs == [] { sleep 1s } else { sleep 1s sleep 1s }", "6 events"),
        ("for x in [1, 2, 3] { log text(x) }", "5 events"),
        ("for x in range(10) { compute a.b(x) sleep 1s }", "32 events"),
        ("for x in xs { compute a.b(x) }", "2 events, plus 1 per iteration of the loop `x`"),
        (
            "for x in xs parallel { compute a.b(x) sleep 1s }",
            "4 events, plus 3 per iteration of the loop `x`",
        ),
        ("var n = 0 while n < 9 max 100 { n = n + 1 log text(n) }", "102 events"),
        ("parallel { branch a { log text(1) } branch b { sleep 1s } }", "7 events"),
        ("race { after 1s { log text(1) } branch b { sleep 1s } }", "9 events"),
        ("try { sleep 1s } catch Bad { log text(1) } finally { log text(2) }", "6 events"),
        ("saga { compute y = a.b(1) compensate a.undo(y) retry 3 fail Bad(x: y) }", "6 events"),
        ("call c = child(n: 1) log text(c)", "5 events"),
        ("start child(n: 1)", "3 events"),
        ("callback c: int await c as v log text(v)", "5 events"),
    ],
)
def test_what_is_said_of_each_statement(body: str, said: str) -> None:
    """One for each event that the reference names, the beginning and the end included."""
    text = f"{CHILD}workflow w version 1 (xs: list<int> = []) {{ signal s(x: int) {body} }}"
    assert largest(text) == said


def test_loops_are_identified_by_line() -> None:
    """Every kind of nested block is counted, and equal loops in exclusive blocks share one entry."""
    text = """workflow w version 1 (xs: list<int>) {
      signal s()
      try {
        await s timeout 1h else { log 1 }
        for a in xs { sleep 1s }
      } catch Timeout {
        for b in xs parallel {
          for c in xs { log c }
        }
      } finally { log 2 }
      race { on s { log 3 } branch r { log 4 } }
      if xs == [] {
        while xs == [] max len(xs) { log 5 }
      } else {
        while xs == [] max len(xs) { log 5 }
      }
    }"""
    (compiled,) = compile_source(Source("w.rwf", text)).units
    program = verify.decode(compiled.ir)
    found = size.max_history_size(program.body, program.spans)
    assert str(found) == (
        "13 events, plus 2 per iteration of the loop in line 5, plus 1 per iteration of the loop in line 8, "
        "plus 1 per iteration of the loop in line 13 or 15"
    )
    assert found.events_per_iteration == (("a", 2), ("c", 1), ("while", 1))


def test_a_run_that_does_everything_writes_what_was_said() -> None:
    """All attempts, a child that is left, a compensation, and the longest way."""
    text = f"""{CHILD}
    workflow w version 1 () {{
      for x in range(3) {{
        race {{
          branch a {{ call c = child(n: x) best_effort log text(c) }}
          after 1s {{ }}
        }}
      }}
      sleep 2h
      saga {{
        compute y = a.b(1) retry 4 compensate a.undo(y) retry 2
        fail Bad(x: y)
      }}
    }}"""
    made = world(text, mocks={"a.b": lambda x: Takes("1s", x), "a.undo": None})
    made.run()
    unused = 3 + 3 + 1  # the lines behind a child that came too late, the attempts that were enough
    assert f"{len(made.events()) + unused} events" == largest(text)


@pytest.mark.parametrize("clauses", ["at_most_once", "retry 3 deadline 1h", "deadline 1h"])
def test_what_clauses_add_is_counted(clauses: str) -> None:
    """An attempt that may be made once is asked for; a deadline is a timer of its own."""

    def fail(x: int) -> int:
        raise WorkflowFailed("Bad", details={"x": x})

    text = f"""activity a.c(x: int) raises Bad timeout 1m
    workflow w version 1 () {{ compute a.c(1) {clauses} }}"""
    made = world(text, mocks={"a.c": fail})
    made.run()
    assert f"{len(made.events())} events" == largest(text)


def test_the_bound_is_that_of_histories() -> None:
    """The checker names it without importing what runs."""
    assert size.HISTORY_EVENTS_MAX == history.HISTORY_EVENTS_MAX


@pytest.mark.parametrize(
    "body",
    [
        "await bid as b where b.n > 0",
        "for i in [1, 2] { if i > 1 { await bid as b where b.n > i timeout 1h } }",
        "race { on bid as b where b.n > 0 { log 1 } after 1h { log 2 } }",
    ],
)
def test_discarded_signals_come_on_top(body):
    """The source does not bound their number."""
    text = f"workflow w version 1 () {{ signal bid(n: int)\n{body} }}"
    assert largest(text).endswith("events, plus 1 per signal that `where` discards")
