"""A first draft runs, or one round of doing what the reports say makes it run."""

from __future__ import annotations

import pytest

from raftoral.lang.compile import compile_source
from raftoral.lang.diagnostics import Diagnostics
from raftoral.lang.fixing import apply_fixes
from raftoral.lang.format import format_source
from raftoral.lang.render import render_all
from raftoral.lang.source import Source
from raftoral.testing import run_trial

HEAD = """enum Size { Small Medium Large }
enum Load { Boxes(n: int) Loose }
record Pair { left: int  right: int }
error Full { room: int  fee: money<EUR> }
activity van.load(n: int) -> int raises Full timeout 1s idempotent
workflow trip version 1 (hours: int) -> int {
  sleep 1h * hours
  return hours
}
workflow w version 1 (xs: list<int> = [1, 2, 3], maybe: int? = 4) -> json raises OutOfRange {
"""
FULL = "mock van.load fails Full(room: 2, fee: 3EUR)"
ENDS = "for x in xs parallel outcomes collect ends { compute n = van.load(x)  give n }"
GO = "signal go(n: int)"
SENT = "at 1m signal go(1)  at 2m signal go(5)"


def compiled(body, test=""):
    """Return the program with that body and that test."""
    return compile_source(Source("w.rwf", f'{HEAD}{body}\n}}\ntest "t" for w {{\n{test}\n}}\n'))


def errors(program):
    """Return the reports that stop a program."""
    return [one for one in program.diagnostics if one.severity == "error"]


def passes(program):
    """Assert that a program compiles and that its test holds, also with a crash behind each event."""
    assert not program.has_errors, render_all(program.diagnostics, program.source)
    whole = run_trial(program.tests[0], program)
    assert whole.wrong == ()
    for event in range(1, len(whole.settled)):
        assert run_trial(program.tests[0], program, crash_behind=event).wrong == ()


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("body", "test"),
    [
        ("return [xs[-1], xs[-len(xs)]]", "expect result == [3, 1]"),
        ("return xs[-4]", "expect failure OutOfRange"),
        ("return xs[0 - 1]", "expect failure OutOfRange"),
        ("return [xs[1:], xs[:-2], xs[1:9], xs[2:1]]", "expect result == [[2, 3], [1], [2, 3], []]"),
        ('return "{"abcdef"[-2:]}"', 'expect result == "ef"'),
        ("return Size.Small < Size.Large and Size.Large > Size.Medium", "expect result == true"),
        ("compute van.load(1) retry 5 never Full  return 0", f"{FULL}  expect failure Full  expect calls(van.load) == 1"),
        ("compute van.load(1) retry 3 never Timeout  return 0", f"{FULL}  expect failure Full  expect calls(van.load) == 3"),
        ("call n = trip(1) timeout 2h best_effort  return n", "expect result == 1  expect elapsed == 1h"),
        ("call n = trip(3) timeout 2h best_effort  return n", "expect failure Timeout  expect elapsed == 2h"),
        ("call n = trip(3) timeout 2h best_effort  return n", f"{FULL.replace('van.load', 'trip')}  expect failure Full"),
        ("sleep 2h  compute t = now()  return t - self.started", "expect result == 2h"),
        ("query size -> int = len(xs)  return 0", "expect size == 3"),
        (f"{GO}  await go as v where v.n > 1  return v.n", f"{SENT}  expect result == 5"),
        (f"{GO}  await go as v where v.n > 1 timeout 1h  return v.n", f"{SENT}  expect result == 5"),
        (f"{GO}  await go as v where v.n > 9 timeout 1h else {{}}  return v is none", f"{SENT}  expect result == true  expect elapsed == 1h"),
        (f"{GO}  sleep 1h  await go as v where v.n > 1 timeout 0s  return v.n", f"{SENT}  expect result == 5"),
        (f"{GO}  race {{ on go as v where v.n > 1 {{ return v.n }} after 1h {{ return 0 }} }}", f"{SENT}  expect result == 5"),
        (
            f'{ENDS}  checkpoint kept = ends  match kept[0] {{ case outcome.Failed(name: "Full", room: 0) {{ return 0 }} '
            'case outcome.Failed(name: "Full", fee) { return fee * 2 } case _ { return 1 } }',
            f"{FULL}  expect result == 6EUR",
        ),
        ('var m = maybe  if m is none { fail "no" }  for x in xs { m = m + x }  return abs(m)', "expect result == 10"),
        (f"{GO}  var never = 1  var where = 1  compute van.load(1) retry 2  never = 2  await go  where = 3  return never + where", f"{SENT}  mock van.load returns 1  expect result == 5"),
    ],
)  # fmt: skip
def test_it_works_as_written(body, test):
    """The layout changes no meaning."""
    program = compiled(body, test)
    passes(program)
    laid = compile_source(Source("w.rwf", format_source(program.source, Diagnostics())))
    assert laid.units[1].meaning_hash == program.units[1].meaning_hash


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("body", "test", "count"),
    [
        ("return 50 * 2.5%", "expect result == 1.25", 1),
        ("compute van.load(1) retry 3 except Full\nreturn 0", f"{FULL}  expect failure Full", 1),
        ("compute n = van.load(1) retry forever backoff 1s\nreturn n", "mock van.load returns 1", 1),
        (f"{GO}\nawait go as v if v.n > 1 timeout 1h\nreturn v.n", f"{SENT}  expect result == 5", 1),
        ("sleep 2m\nreturn (now() - self.started) / 1m", "expect result == 2", 2),
        ("return match Size.Small {\n  case Size.Small { 1 }\n  case _ { 2 }\n}", "expect result == 1", 1),
        ("let left = 1\nlet p = Pair(left, 2)\nreturn p.right", "expect result == 2", 1),
        ("match Load.Boxes(n: 2) {\ncase Boxes(n) { return round(n * 1EUR) + 1EUR }\ncase _ { return 0 } }", "expect result == 3EUR", 1),
        ("if maybe == none { return 0 }\nreturn maybe + 1", "expect result == 5", 1),
        ("var seen = []\nfor x in xs { if x > 1 { seen += [x] } }\nreturn seen", "expect result == [2, 3]", 2),
        ('var m = {a: 1}\nlet k = "b"\nm[k] = 2\nreturn m', "expect result == {a: 1, b: 2}", 1),
        ('sleep until "2026-01-02T00:00:00Z"\nreturn 0', "expect elapsed == 1d", 1),
        ("compute n = van.load(7 * 0.5)\nreturn n", "mock van.load returns 1", 1),
        ("signal stop\nawait stop\nsleep 3 days\nreturn length(xs)", "at 1s signal stop\nexpect result == 3", 3),
    ],
)  # fmt: skip
def test_one_round_of_fixes_makes_it_run(body, test, count):
    """Each cause has one report, whether it is one of syntax or of meaning."""
    program = compiled(body, test)
    found = errors(program)
    assert len(found) == count == sum(bool(one.fixes) for one in found), render_all(
        found, program.source
    )
    text, _ = apply_fixes(program.source.text, [one.fixes[0] for one in found])
    passes(compile_source(Source("w.rwf", text)))


@pytest.mark.sampled
@pytest.mark.parametrize("line", ["compute van.load(1) unless Small", "sleep 1s limit 7d"])
def test_what_does_not_check_is_not_offered_beside_another_mistake(line):
    """Inserting `=` would make these parse."""
    first, *_ = errors(compiled(f"{line}\nsleep 3 days\nreturn 0"))
    assert not first.fixes


@pytest.mark.parametrize(
    "line",
    [
        "log len(xs) // 0",
        "log 1EUR / 0.0",
        "log [1, 2][2]",
        'log decode(duration, "soon")',
        'log date_part(self.started, "week")',
        "compute van.load(1) timeout 0s",
        'compute van.load(1) key ""',
        'for x in xs by "a/{x}" { sleep 1s }',
    ],
)
def test_a_certain_failure_is_reported(line):
    """And it does fail."""
    program = compiled(f"{line}\nreturn 0", "mock van.load returns 1")
    (warning,) = program.diagnostics
    ((_, why),) = run_trial(program.tests[0], program).wrong
    assert warning.code == "RWF0508"
    assert warning.message.split()[-1] in why
