"""What a test block can select, send and look at."""

from __future__ import annotations

import pytest

from raftoral.lang.compile import compile_source
from raftoral.lang.diagnostics import Diagnostics
from raftoral.lang.format import format_source
from raftoral.lang.render import render_all
from raftoral.lang.source import Source
from raftoral.testing import run_trial

PROGRAM = """
activity shelf.count(sku: string, shop: int = 1) -> int timeout 1h idempotent
activity desk.ring() timeout 1s idempotent
workflow audit version 1 (total: int) -> int {
  signal sign(extra: int)
  compute desk.ring()
  await sign as signed timeout 1d else { return 0 }
  return total + signed.extra
}
workflow stock version 1 () -> int {
  query twice -> int = seen * 2
  checkpoint seen = 0
  for sku in ["tea", "rice"] {
    compute n = shelf.count(sku)
    sleep 1m
    seen = seen + n
  }
  call checked = audit(seen)
  return checked
}
"""


def compiled_with(lines):
    """Return the program with one test of these lines."""
    source = Source("w.rwf", f'{PROGRAM}test "t" for stock {{ {lines} }}')
    return compile_source(Source("w.rwf", format_source(source, Diagnostics()) or source.text))


def wrong(lines):
    """Return what that test finds wrong."""
    compiled = compiled_with(lines)
    assert not compiled.has_errors, render_all(compiled.diagnostics, compiled.source)
    return [why for _, why in run_trial(compiled.tests[0], compiled).wrong]


@pytest.mark.sampled
@pytest.mark.parametrize(
    "lines",
    [
        'mock shelf.count(sku: "rice") returns 5  expect seen == 6',
        'mock shelf.count("tea", shop: 1) returns 5  mock shelf.count(shop: 2) returns 9  expect seen == 6',
        'mock shelf.count("tea") takes 5m  at 6m expect seen == 1  at 5m expect seen == 0',
        "mock audit(total: 3) returns 1  mock audit(total: 2) returns 7  expect result == 7",
        'expect calls(shelf.count(sku: "tea")) == 1 and calls(shelf.count) == 2',
        "expect [calls(audit(total: 2)), calls(audit(total: 3))] == [1, 0]",
        "expect all(n > 0 for n in [1])  expect calls(desk.ring) == 1",
        "at 1h signal audit.sign(extra: 5)  expect result == 7",
        "at 0s expect calls(shelf.count) == 1  at 1m expect twice == 2 and elapsed == 1m",
        "expect twice == 4  at 9d expect seen == 2",
    ],
)
def test_it_holds(lines):
    """Also after `raftoral fmt`."""
    assert wrong(f"mock shelf.count returns 1  {lines}") == []


@pytest.mark.parametrize(
    ("lines", "why"),
    [
        ("mock shelf.count returns 1  at 1m expect seen == 2", "left is 1, right is 2"),
        ('mock shelf.count("tea") returns 1', "no mock is for shelf.count(rice, 1)"),
        ("mock shelf.count returns 1  at 1s signal audit.sign(1)", "no child audit is running"),
    ],
)
def test_it_fails_and_says_why(lines, why):
    """With one finding."""
    (said,) = wrong(lines)
    assert why in said


@pytest.mark.parametrize(
    ("lines", "why"),
    [
        ('mock shelf.count(skew: "tea") returns 1', "has no `skew`"),
        ("expect calls(shelf.count(sku: 1)) == 1", "must be string, not int"),
        ("at 1m expect result == 1", "only available after the run has ended"),
        ("at 1m signal sign(extra: 1)", "did you mean `audit.sign`"),
        ("at 1m signal audlt.sign(extra: 1)", "did you mean `audit`"),
    ],
)
def test_a_mistake_gets_one_report(lines, why):
    """Before anything runs."""
    compiled = compiled_with(lines)
    assert len(compiled.diagnostics) == 1
    assert why in render_all(compiled.diagnostics, compiled.source)
