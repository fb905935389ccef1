"""The error about a handler whose steps a bug takes."""

from textwrap import indent

import pytest

from tests.lint.placement import codes

STEP = 'yield from Compute("alert", "alert")'


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("handler", "is_reported"),
    [
        (f"except Exception:\n    {STEP}\n    raise", True),
        (f"except:\n    {STEP}\n    raise", True),
        (f"except (Cancelled, Exception) as error:\n    {STEP}\n    raise error", True),
        (f"except Exception:\n    if ({STEP}):\n        raise", True),
        ("except Exception:\n    yield from kitchen()\n    raise", True),
        (f"except* Exception:\n    {STEP}", True),
        ("except Exception:\n    yield from other", True),
        (f"except WorkflowFailed:\n    {STEP}\n    raise", False),
        (f"except Exception:\n    {STEP}", True),
        (f'except Exception:\n    {STEP}\n    raise WorkflowFailed("No")', True),
        ('except Exception:\n    yield from Log("failed")\n    raise', False),
        (f"except Exception:  # raftoral: allow RPY36 because it alerts\n    {STEP}\n    raise", False),
    ],
)  # fmt: skip
def test_a_handler_for_every_exception_that_takes_steps(handler, is_reported, tmp_path):
    """Log lines are not compared, so they leave the run repairable."""
    body = f'try:\n    yield from Compute("work", "work").raises("No")\n{handler}'
    assert codes(tmp_path, body) == ["RPY36"] * is_reported


@pytest.mark.parametrize(
    ("tried", "is_reported"),
    [
        ("int(other)", False),
        ('int((yield from ReceiveSignal("count", str)))', False),
        ('yield from Race(None, Sleep("1s"), ReceiveSignal("stop", str))', False),
        ('yield from Race(None, Sleep("1s"), Compute("work", "work").best_effort())', True),
        ('(yield from CallWorkflow("child", child))["id"]', True),
        ("yield from other", True),
    ],
)
def test_only_a_try_that_does_work_counts(tried, is_reported, tmp_path):
    """Without work, the handler's steps can repeat none."""
    body = f"try:\n    {tried}\nexcept Exception:\n    {STEP}"
    assert codes(tmp_path, body) == ["RPY36"] * is_reported


PAY = 'paid = yield from Compute(None, "pay").raises("No")'


def guarded(after, handler):
    """Return a `try` that pays and then does ``after``."""
    return f"try:\n    {PAY}\n    {after}\nexcept Exception:\n    {handler}\n"


def looped(body):
    """Return a loop over a body."""
    return "for bank in other:\n" + indent(body, "    ")


@pytest.mark.parametrize(
    ("body", "is_reported"),
    [
        (looped(guarded('return paid["id"]', "continue")), True),
        (looped(guarded("paid.id", "paid = None")), True),
        (looped(guarded("int(paid)", "break")), False),
        (looped(guarded("int(paid)", "break")) + STEP, True),
        (looped(guarded("other.append(paid)", "continue")), False),
        (guarded('return paid["id"]', 'yield from Log("no")') + STEP, True),
        (guarded('paid["id"]', "paid = None") + f"if paid is None:\n    {STEP}", True),
        (guarded('paid["id"]', "return") + STEP, False),
        (guarded('paid["id"]', "raise") + STEP, False),
        (guarded('paid["id"]', "pass") + 'yield from Sleep("1s")', False),
        (guarded("return paid", "other = None") + STEP, False),
        (f'try:\n    other["id"]\n    {PAY}\nexcept Exception:\n    pass\n{STEP}', False),
        (f'import contextlib\nwith contextlib.suppress(Exception):\n    {PAY}\n    return paid["id"]\n{STEP}', True),
        (f'import contextlib\nwith contextlib.suppress(Exception):\n    {PAY}\n{STEP}', False),
        (f'def pay():\n    {PAY}\n    return paid["id"]\n'
         f'try:\n    yield from pay()\nexcept Exception:\n    pass\n{STEP}', True),
        ("def pay():\n" + indent(guarded('return paid["id"]', "return None"), "    ")
         + f"if not (yield from pay()):\n    {STEP}", True),
        ("def pay():\n" + indent(guarded('return paid["id"]', "return None"), "    ") + "yield from pay()", False),
    ],
)  # fmt: skip
def test_a_swallowed_bug_between_work_and_more_work(body, is_reported, tmp_path):
    """It needs code that can raise after a step, and a way from the handler to another step."""
    assert codes(tmp_path, body) == ["RPY36"] * is_reported
