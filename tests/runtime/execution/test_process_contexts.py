"""The attempts of one activity process share no context."""

import decimal
from contextvars import Context

import pytest

from raftoral import BlockingNode, Registry
from raftoral.runtime.execution.activities.process_context import run_isolated
from tests.runtime.execution.tenants import serve


@pytest.mark.long
@pytest.mark.processes
def test_an_attempt_has_the_variables_of_the_import_and_not_of_the_previous_attempt():
    """That includes the `decimal` context, which is changed in place."""
    with BlockingNode(Registry.of(serve), data=":memory:", groups=1, activity_processes=1) as node:
        first, second = node.run(serve.task, "north"), node.run(serve.task, "south")
    assert first == second == [first[0], "of the import", 28]


@pytest.mark.parametrize("has_context", [False, True])
def test_a_job_leaves_no_decimal_setting_behind(has_context):
    """A context that a module holds stays that of each job."""
    process, seen = Context(), []
    held = process.run(decimal.getcontext) if has_context else None

    def job():
        context = decimal.getcontext()
        assert held is None or context is held
        seen.append((context.prec, context.flags[decimal.Inexact], context.traps[decimal.Inexact]))
        context.prec = 3
        context.divide(1, 3)
        context.traps[decimal.Inexact] = True

    for _ in range(2):
        process.run(run_isolated, job)
    assert seen == [(28, False, False)] * 2
