"""A test block can check a function by itself, set its clock, read a call's arguments and publish an event."""

import pytest

from raftoral.cli.develop.testing import failure_messages
from raftoral.lang.compile import Source, compile_source
from raftoral.testing import crash_trial, run_trial

FEES = 'fn fee(n: int) -> money { require n > 0 else "empty" return round_up(0.333EUR * n) }'
PAY = """
activity calendar.add(start: timestamp, days: int) -> timestamp timeout 5s idempotent
workflow kid version 1 (n: int) -> int
workflow pay version 1 (id: string) -> string {
  signal paid(status: string)
  compute due = calendar.add(self.started, 3)
  call twice = kid(4)
  subscribe paid("pay_{id}")
  race { on paid as p { return "{p.status} {twice}" } after until due { return "late at {due}" } }
}
"""
GIVEN = 'given (id: "a") mock calendar.add returns call.start + 1d * call.days mock kid returns call.n * 2'


def compiled(text, **files):
    return compile_source(Source("t.rwf", text), lambda path: Source(path, files[path[:-4]]))


def wrong(text):
    program = compiled(text)
    assert not program.has_errors, program.diagnostics
    (trial,) = program.tests
    verdict = run_trial(trial, program)
    assert not (verdict.passed and any(crash_trial(trial, program, verdict)))
    return [message for _, message in verdict.wrong]


def test_a_function_is_tested_by_itself():
    lines = "expect fee(1) == 0.34EUR expect fee(2) == 1EUR expect fee(0) == 0EUR"
    first, second = wrong(f'{FEES} test "t" {{ {lines} }}')
    assert first == "left is 0.67EUR, right is 1EUR"
    assert second == "it fails with Failed: empty"


def test_a_deploy_runs_the_tests_of_imported_functions():
    main = 'import "fees.rwf" as fees workflow w version 1 () -> money { return fees.fee(1) }'
    (message,) = failure_messages(
        compiled(main, fees=f'{FEES} test "t" {{ expect fee(1) == 1EUR }}')
    )
    assert "fees.rwf:1" in message
    (message,) = failure_messages(
        compiled(main, fees=f'{FEES} test "t" {{ expect fea(1) == 1EUR }}')
    )
    assert "cannot run" in message


def test_the_clock_starts_where_the_test_says():
    steps = f"clock 2027-03-22T09:00:00Z {GIVEN} mock calendar.add takes 1s * call.days"
    expected = 'expect result == "late at 2027-03-25T09:00:00.000Z" expect elapsed == 3d at 2s expect calls(kid) == 0'
    assert wrong(f'{PAY} test "t" for pay {{ {steps} {expected} }}') == []


@pytest.mark.parametrize("when", ["0s", "1d"])
def test_an_event_reaches_its_subscriber_whether_it_is_early_or_late(when):
    steps = f'mock calendar.add takes 1s at {when} publish paid("pay_a") with (status: "ok") expect result == "ok 8"'
    assert wrong(f'{PAY} test "t" for pay {{ {GIVEN} {steps} }}') == []


@pytest.mark.parametrize(
    ("line", "why"),
    [
        (
            '1d publish paid("a")',
            'nothing has received paid "a"; the run subscribes to paid "pay_a"',
        ),
        ('4d publish paid("pay_a")', "not in time"),
    ],
)
def test_an_event_that_nobody_receives_fails_the_test(line, why):
    (message,) = wrong(f'{PAY} test "t" for pay {{ {GIVEN} at {line} with (status: "ok") }}')
    assert why in message


@pytest.mark.parametrize(
    ("test", "code"),
    [
        ("{ given () }", "RWF0220"),
        ("{ expect result == 1 }", "RWF0201"),
        ('for pay { given (id: "a") clock 1d }', "RWF0210"),
        (
            'for pay { given (id: "a") clock 2027-01-01T00:00:00Z clock 2027-01-01T00:00:00Z }',
            "RWF0120",
        ),
        ('for pay { given (id: "a") mock kid returns call.m }', "RWF0203"),
        ("for pay { given (id: call.id) }", "RWF0201"),
        ('for pay { given (id: "a") at 1s publish payed("a") }', "RWF0203"),
    ],
)
def test_a_mistake_is_refused(test, code):
    found = compiled(f'{PAY} test "t" {test}').diagnostics
    assert [each.code for each in found if each.severity == "error"] == [code]
