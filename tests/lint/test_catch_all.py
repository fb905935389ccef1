"""The warning about a handler whose steps a bug takes."""

import pytest

from tests.lint.placement import codes

STEP = 'yield from Compute("alert", "alert")'


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("handler", "warns"),
    [
        (f"except Exception:\n    {STEP}\n    raise", True),
        (f"except:\n    {STEP}\n    raise", True),
        (f"except (Cancelled, Exception) as error:\n    {STEP}\n    raise error", True),
        (f"except Exception:\n    if ({STEP}):\n        raise", True),
        ("except Exception:\n    yield from kitchen()\n    raise", True),
        (f"except WorkflowFailed:\n    {STEP}\n    raise", False),
        (f"except Exception:\n    {STEP}", False),
        (f'except Exception:\n    {STEP}\n    raise WorkflowFailed("No")', False),
        ('except Exception:\n    yield from Log("failed")\n    raise', False),
        (f"except Exception:  # raftoral: allow RPY36 because it alerts\n    {STEP}\n    raise", False),
    ],
)  # fmt: skip
def test_a_handler_for_every_exception_that_takes_steps_and_re_raises(handler, warns, tmp_path):
    """Log lines are not compared, so they leave the run repairable."""
    body = f'try:\n    yield from Compute("work", "work").raises("No")\n{handler}'
    assert codes(tmp_path, body) == ["RPY36"] * warns
