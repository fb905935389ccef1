"""The error about a handler whose steps a bug takes."""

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
