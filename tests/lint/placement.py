"""The helpers of `test_placement.py` that other tests use too."""

from textwrap import indent

from raftoral.lint.check import check_paths

CODE = """
from raftoral import *

STATUS = "status"

def again():
    return (yield from ContinueAsNew())

def kitchen():
    yield from Checkpoint(STATUS, "cooking")

def advance(to, cell):
    yield from cell.set(to)

@durable
def child():
    yield from Checkpoint("status", "")
    return (yield from ContinueAsNew())

@durable(version=1{})
def w(other):
{}
"""


def codes(tmp_path, body, options=""):
    """Return the codes of the diagnostics for a workflow's body. All must be errors."""
    (tmp_path / "app.py").write_text(CODE.format(options, indent(body, "    ")))
    checked = check_paths([tmp_path])
    assert all(report.errors == report.diagnostics for report in checked.reports)
    return [one.code for report in checked.reports for one in report.diagnostics]
