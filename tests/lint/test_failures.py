"""A message in the place of an error's name is a warning, also in an activity."""

import pytest

from raftoral.lint.check import check_paths

CODE = """
import raftoral
from raftoral import WorkflowFailed, WorkflowFailed as Failed, activity

@activity("charge")
def charge(card, status):
    try:
        return int(card)
    except ValueError as error:
        raise {}
"""


@pytest.mark.parametrize(
    ("error", "warns"),
    [
        ('WorkflowFailed(f"card {card} declined")', True),
        ('Failed("card " + card)', True),
        ('raftoral.WorkflowFailed("card %s" % card)', True),
        ('WorkflowFailed(name="card {}".format(card))', True),
        ('WorkflowFailed("the card was declined")', True),
        ("WorkflowFailed(str(error))", True),
        ('WorkflowFailed("Declined", f"card {card} declined")', False),
        ('WorkflowFailed(f"Http{status}")', False),
        ('WorkflowFailed("HTTP: 409")', False),
        ("WorkflowFailed(type(error).__name__, str(error))", False),
        ("WorkflowFailed(str(status))", False),
        ('ValueError(f"card {card} declined")', False),
        ('Failed("one two three")  # raftoral: allow RPY26 because clients match it', False),
    ],
)
def test_a_sentence_as_a_name_is_a_warning(error, warns, tmp_path):
    """Constant and composed names are fine."""
    (tmp_path / "app.py").write_text(CODE.format(error))
    found = [one for report in check_paths([tmp_path]).reports for one in report.diagnostics]
    assert [(one.code, one.severity) for one in found] == [("RPY26", "warning")] * warns
