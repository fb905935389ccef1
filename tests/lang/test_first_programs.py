"""What people expect to work in a first program, and where that ends."""

from __future__ import annotations

from itertools import permutations

import pytest

from raftoral.lang.compile import compile_source
from raftoral.lang.diagnostics import Diagnostics
from raftoral.lang.format import format_source
from raftoral.lang.render import render_all
from raftoral.lang.source import Source
from raftoral.testing import run_trial

HEAD = """
record Decision { by: string  ok: bool = true }
error Lost { code: int  why: string }
error Late { code: int  why: int }
activity a.b() -> int raises Lost, Late timeout 1s idempotent
workflow w version 1 (maybe: int? = 4) -> json {
"""


@pytest.mark.parametrize(
    ("body", "test"),
    [
        ('return "{join(["a", "#b"], ", ")}!"', 'expect result == "a, #b!"'),
        ("var x = maybe  if x is none { return 0 }  x = x + 1  return x", "expect result == 5"),
        ("var x = maybe  if x is none { x = 7 }  return x + 1", "given (none)  expect result == 8"),
        ("var x = maybe  if x is none { return 0 }  return x ?? 1", "expect result == 4"),
        (
            "var x = maybe  while x is not none max 9 { log x + 1  x = none }  return 1",
            "expect result == 1",
        ),
        (
            'checkpoint x = maybe  require x is not none else "no"  sleep 1s  return x + 1',
            "expect result == 5",
        ),
        (
            "signal go()  sleep 1h  race { on go { return 1 }  after until self.started + 3h { return 2 } }",
            "expect result == 2  expect elapsed == 3h",
        ),
        (
            "compute n = a.b() retry 4 backoff 10s  return n",
            "mock a.b fails Timeout() times 3  mock a.b returns 1  expect elapsed == 30s",
        ),
        (
            "try { compute n = a.b()  return n } catch Lost, Late as e { return e.code }",
            "mock a.b fails Late(code: 7, why: 1)  expect result == 7",
        ),
        (
            "signal one: Decision  signal two: Decision  await one as a  await two as b  "
            'return join([d.by for d in [a, b, Decision(by: "c")] if d.ok], "")',
            'at 1s signal one(by: "a")  at 2s signal two(by: "b", ok: false)  expect result == "ac"',
        ),
        (
            "signal go()  sleep 1h  await go timeout -1s else { return 0 }  "
            "await go timeout 0s else { return 1 }  return 2",
            "at 1s signal go()  expect result == 1",
        ),
    ],
)
def test_it_runs(body: str, test: str) -> None:
    """In its canonical layout, which is what is deployed."""
    source = Source("w.rwf", f'{HEAD}{body} }} test "t" for w {{ {test} }}')
    compiled = compile_source(Source("w.rwf", format_source(source, Diagnostics()) or source.text))
    assert not compiled.has_errors, render_all(compiled.diagnostics, compiled.source)
    assert run_trial(compiled.tests[0], compiled).wrong == ()


@pytest.mark.sampled
@pytest.mark.parametrize(
    "body",
    [
        "x = none  log x + 1",
        "if maybe == 1 { x = none }  log x + 1",
        "for _i in [1, 2] { log x + 1  x = none }",
        "while x + 1 > 0 max 2 { x = none }",
        "try { x = none  sleep 1s  x = 1 } catch { log x + 1 }",
        "try { x = none } finally { log x + 1 }",
        "try { sleep 1s } catch { x = none }  log x + 1",
        "saga { x = none }  log x + 1",
        "match 1 { case 1 { x = none } case _ {} }  log x + 1",
        "race { on go { x = none }  after 1s {} }  log x + 1",
        "await go timeout 1s else { x = none }  log x + 1",
        "for _i in [1, 2] { log x + 1  await go timeout 1s else { x = none } }",
        "try { sleep 1s } catch Lost, Late as e { log e.why }",
    ],
)
def test_what_is_not_known_is_an_error(body: str) -> None:
    """A test for none ends at any assignment that may come between."""
    text = f"{HEAD}signal go()  var x = maybe  if x is none {{ return 0 }}  {body}  return 0 }}"
    (error,) = (
        one for one in compile_source(Source("w.rwf", text)).diagnostics if one.severity == "error"
    )
    assert "none" in error.message or "why" in error.message


@pytest.mark.long
@pytest.mark.parametrize(
    ("form", "clauses"),
    [
        ("compute a.b() %s", ["retry 3", "backoff 1s..9s", "on Lost", "timeout 2s"]),
        ("signal go(n: int)  await go %s else {}", ["as it", "timeout 1s"]),
        ("compute a.b() retry 3 %s", ["factor 3", "backoff 1s..9s", "jitter 5%"]),
        (
            "for i in [1] parallel %s { sleep 1s  give i }",
            ["limit 2", "tolerate 1", "collect all", "by i"],
        ),
        ("parallel %s { branch a { give 1 } branch b { give 2 } }", ["limit 2", "min 1", "as got"]),
        ("update add(n: int) -> int  await add %s", ["as it", "answer it.n"]),
    ],
)
def test_the_order_of_clauses_means_nothing(form: str, clauses: list[str]) -> None:
    """Also after `raftoral fmt`."""
    meanings = set()
    for order in permutations(clauses):
        source = Source("w.rwf", f"{HEAD}{form % ' '.join(order)}  return 0 }}")
        compiled = compile_source(
            Source("w.rwf", format_source(source, Diagnostics()) or source.text)
        )
        assert not compiled.has_errors, render_all(compiled.diagnostics, compiled.source)
        meanings.add(compiled.units[0].meaning_hash)
    assert len(meanings) == 1


def test_edition_2_changes_nothing() -> None:
    """A source that was written for release 1.2 compiles to the same program."""
    texts = [f"workflow w version 1 {words}() {{ sleep 1s }}" for words in ("", "edition 2 ")]
    plain, named = (compile_source(Source("w.rwf", text)) for text in texts)
    assert not named.diagnostics
    assert named.units[0].meaning_hash == plain.units[0].meaning_hash
