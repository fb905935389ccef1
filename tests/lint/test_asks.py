"""The lint on steps that `RunRef` builds."""

import pytest

from raftoral.lint.check import check_paths

CODE = """
import time
from raftoral import *

POOL = RunRef("pool")

@durable
def w():
    {}
    yield from Sleep("1s")
"""


@pytest.mark.parametrize(
    ("line", "count"),
    [
        ('yield from POOL.update("take", (yield from ThisRun()).id)', 0),
        ('yield from POOL.signal("a"); yield from POOL.signal("a")', 0),
        ('yield from RunRef("a").cancel(); yield from RunRef("a").result()', 0),
        ('POOL.signal("a")', 1),
        ('RunRef("a").cancel()', 1),
        ('other = RunRef("a"); other.signal("a")', 1),
        ('yield from POOL.signal("a", time.time())', 1),
        ('yield from POOL.signal("a", key="k"); yield from RunRef("a").cancel(key="k")', 1),
    ],
)
def test_an_ask_is_checked_like_any_step(tmp_path, line, count):
    """Its name and its target are no keys, and an update changes no global."""
    (tmp_path / "app.py").write_text(CODE.format(line))
    found = [one for report in check_paths([tmp_path]).reports for one in report.diagnostics]
    assert len(found) == count, found
