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
        ('schedule "0 0 * * *"', "raftoral schedules put"),
        ('activity put(n: int)\nrecord Event { "detail-type": string }', "`json`"),
        ('log "${DB_NAME}"', "$\\{"),
        ('log format(self.started, "%Y-%m-%d")', "text(t)[:10]"),
        ("fail ConnectionRefusedError()", "`error ConnectionRefusedError`"),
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


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("expect failure != none", "write `expect (failure is not none)`"),
        ("expect failure is none", "write `expect (failure is none)`"),
        ('at 1h callback verdict["ann"] returns 1', "cannot choose the branch"),
        ('at 1h resolve "pay" done', "returns VALUE"),
        ('at 1h resolve "pay" fails Timeout()', "the error of the step's last attempt"),
    ],
)
def test_advice_in_a_test_block(line, advice):
    """It is the only error."""
    text = f'workflow w version 1 () {{}}\ntest "t" for w {{\n  {line}\n}}'
    program = compile_source(Source("w.rwf", text))
    assert len(program.diagnostics) == 1
    assert advice in render_all(program.diagnostics, program.source)


@pytest.mark.parametrize(
    ("declared", "advice"), [("idempotent", "`best_effort retry 20"), ("", "has one attempt")]
)
def test_the_advice_for_a_race_names_its_cost(declared, advice):
    """Only a step that is safe to repeat is offered a `retry`."""
    text = (
        f"activity mail() timeout 1s {declared}\n"
        "workflow w version 1 () { race { branch a { compute mail() } after 1h {} } }"
    )
    program = compile_source(Source("w.rwf", text))
    assert advice in render_all(program.diagnostics, program.source)


def test_a_bad_key_is_named():
    """The stored message stays as it is, since code can read it."""
    text = PROGRAM.replace("= {}) {", "= {}) raises BadKey {")
    loop = 'for v in ["2026/v1.mp4"] by v { sleep 1s }'
    program = compile_source(Source("w.rwf", text % ("", loop)))
    verdict = run_trial(program.tests[0], program)
    assert all(part in verdict.wrong[0][1] for part in ("2026/v1.mp4", "by hash("))
    assert verdict.events[-1].value[1].endswith("no `/` and no `]`")
