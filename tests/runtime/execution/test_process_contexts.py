"""The attempts of one activity process share no context."""

import decimal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from importlib import import_module

import pytest
from asgiref.sync import async_to_sync

from raftoral import BlockingNode, Registry
from raftoral.runtime.execution.activities.process_context import run_isolated
from tests.runtime.execution.tenants import serve


@pytest.mark.long
@pytest.mark.processes
def test_an_attempt_has_the_variables_of_the_import_and_not_of_the_previous_attempt():
    """That includes the `decimal` context, which is changed in place, and an import inside the first attempt."""
    with BlockingNode(Registry.of(serve), data=":memory:", groups=1, activity_processes=1) as node:
        first, second = node.run(serve.task, "north"), node.run(serve.task, "south")
    assert first == second == [first[0], "of the import", 28, "EUR", "ROUND_HALF_UP", True]


def _in_local_context():
    with decimal.localcontext():
        import_module("precise")


def _before_a_restored_copy():
    import_module("precise")
    saved = decimal.getcontext().copy()
    decimal.getcontext().prec = 3
    decimal.setcontext(saved)


def _undone():
    import_module("precise")
    decimal.getcontext().prec = 28


def _in_thread():
    with ThreadPoolExecutor() as pool:
        pool.submit(import_module, "precise").result()


def _in_async_task():
    async def task():
        import_module("precise")

    async_to_sync(task)()


@pytest.mark.parametrize(
    ("job", "precision"),
    [
        (_in_local_context, 28),
        (_in_thread, 28),
        (_undone, 28),
        (_in_async_task, 50),
        (_before_a_restored_copy, 50),
    ],
)
def test_an_import_lasts_only_if_it_has_changed_the_attempts_own_context(
    job, precision, tmp_path, monkeypatch
):
    """Django runs an async task in another thread, and copies its context back."""
    (tmp_path / "precise.py").write_text("import decimal\ndecimal.getcontext().prec = 50")
    monkeypatch.syspath_prepend(tmp_path)
    process = Context()
    process.run(run_isolated, job)
    del sys.modules["precise"]
    assert process.run(decimal.getcontext).prec == precision


@pytest.fixture
def money(tmp_path, monkeypatch):
    """The file of a module that nothing has imported yet."""
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path / "lazy_money.py"
    del sys.modules["lazy_money"]


@pytest.mark.parametrize("is_lazy", [False, True])
@pytest.mark.parametrize("line", ["CTX = getcontext()", "setcontext(CTX := Context(prec=50))"])
def test_the_decimal_context_that_a_module_holds_is_that_of_each_attempt(money, line, is_lazy):
    """Its settings and flags still do not reach the next attempt."""
    money.write_text(f"from decimal import *\n{line}")
    process, amounts = Context(), []

    def job():
        held = import_module("lazy_money").CTX
        assert (held.rounding, held.flags[decimal.Inexact]) == (decimal.ROUND_HALF_EVEN, False)
        held.rounding = decimal.ROUND_HALF_UP
        amounts.append(str(round(decimal.Decimal("2.665"), 2)))
        assert held.flags[decimal.Inexact]
        if len(amounts) == 1:
            held.rounding = decimal.ROUND_HALF_EVEN

    if not is_lazy:
        process.run(import_module, "lazy_money")
    for _ in range(3):
        process.run(run_isolated, job)
    assert amounts == ["2.67"] * 3


def test_an_import_that_replaces_the_decimal_context_leaves_the_old_one_unchanged(money):
    """The application may still pass that one as an argument."""
    money.write_text("from decimal import *\nsetcontext(Context(prec=50))")
    process, old = Context(), decimal.Context(prec=9)
    process.run(decimal.setcontext, old)
    process.run(run_isolated, lambda: import_module("lazy_money"))
    assert (old.prec, process.run(decimal.getcontext).prec) == (9, 50)


def test_an_import_keeps_only_its_own_traps(money):
    """The attempt's trap was also on during the import."""
    money.write_text("from decimal import *\ngetcontext().traps[FloatOperation] = True")

    def job():
        decimal.getcontext().traps[decimal.Inexact] = True
        import_module("lazy_money")

    process = Context()
    process.run(run_isolated, job)
    traps = process.run(decimal.getcontext).traps
    assert (traps[decimal.FloatOperation], traps[decimal.Inexact]) == (True, False)


@pytest.mark.parametrize("is_reset", [False, True])
def test_a_variable_of_an_import_lasts_unless_its_attempt_resets_it(money, is_reset):
    """Its value is a `decimal` context, which must not be taken for the current one."""
    money.write_text(
        "import contextvars, decimal\n"
        "rules = contextvars.ContextVar('rules')\n"
        "token = rules.set(decimal.Context(prec=5))"
    )

    def job():
        module = import_module("lazy_money")
        if is_reset:
            module.rules.reset(module.token)

    process = Context()
    process.run(run_isolated, job)
    assert (import_module("lazy_money").rules not in process) == is_reset
    assert process.run(decimal.getcontext).prec == 28
