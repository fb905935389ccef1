"""Messages name the cure, and no correction means something else."""

import pytest

from raftoral.lang.compile import Source, compile_source
from raftoral.lang.fixing import apply_fixes
from raftoral.lang.render import render_all
from raftoral.testing import run_trial

PROGRAM = """error HttpError { status: int }
record Job { id: string }
activity fetch() -> json timeout 1s
activity door.lock() timeout 1s
%s
workflow w version 1 (s: string = "", parts: list<int>? = none, m: map<string, int> = {}) {
  %s
}
test "t" for w {}
"""
POLL = """for x in [1] parallel collect xs {
    while true max 3 { if x > 0 { give x } }
  }
  let _all: list<int> = xs"""


def compiled(line):
    """Compile a program with this definition or statement."""
    parts = (line, "") if line.startswith(("fn", "activity")) else ("", line)
    return compile_source(Source("w.rwf", PROGRAM % parts))


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        (
            "try { compute fetch() } catch HttpError as e if e.status == 404 {}",
            "require e.status == 404 else e",
        ),
        (
            "try {\n compute fetch()\n } catch as e when e.attempts > 1 {\n log 1\n }",
            "require e.attempts > 1 else e",
        ),
        ("log decode_json(s)", "parse_json(s)"),
        ('let _body = {a: "x", b: [1]}', ": json"),
        ("compute _job: Job = fetch()", "decode(Job, ...)"),
        ("fn f() -> int { compute fetch() return 1 }", "`call` it"),
        ("activity put(CartId: string)", "lowercase"),
        ("log int(s)", "whole(decode(decimal, s))"),
        ("log int(1.5)", "rounds"),
        ("log parts?[0]", "first(parts ?? [])"),
        ("try { compute fetch() } catch as e { log encode_json(e) }", "`.name` and `.message`"),
        (POLL, "end the branch with `fail`"),
        ("log url_decode(s)", "not defined"),
        ('log ends_with(s, "a")', "not defined"),
        ("log ltrim(s)", "not defined"),
        ("compute door.unlock()", "door.unlock"),
    ],
)
def test_advice_comes_without_a_wrong_fix(line, advice):
    """The nearest text that compiles would do something else."""
    program = compiled(line)
    assert advice in render_all(program.diagnostics, program.source)
    assert [fix for each in program.diagnostics for fix in each.fixes] == []


@pytest.mark.parametrize(
    ("line", "fixed"),
    [
        ('log m.get("k", 0) + 1', 'log (m["k"] ?? 0) + 1'),
        ('log coalesce(m["k"], 0) + 1', 'log (m["k"] ?? 0) + 1'),
        ("for (let i = 0; i < 9; i += 3) {\n log i\n }", "for i in range(0, 9, 3) {"),
    ],
)
def test_a_fix_keeps_the_meaning(line, fixed):
    """Precedence and steps survive."""
    program = compiled(line)
    assert fixed in apply_fixes(program.source.text, program.diagnostics[0].fixes[:1])[0]


def test_a_bad_key_is_named():
    """The stored message stays as it is, since code can read it."""
    program = compiled('for v in ["2026/v1.mp4"] by v { sleep 1s }')
    verdict = run_trial(program.tests[0], program)
    assert all(part in verdict.wrong[0][1] for part in ("2026/v1.mp4", "by hash("))
    assert verdict.events[-1].value[1].endswith("no `/` and no `]`")
