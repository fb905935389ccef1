"""The random functions of otherwise pure modules are refused."""

import uuid

import pytest

from raftoral.lint.check import check_paths
from raftoral.registry.guard import guard_module
from raftoral.registry.refusals import NotRepeatable

SOURCE = """
import statistics, uuid
from uuid import uuid8
from raftoral import Now, durable

SHOP = uuid.uuid5(uuid.NAMESPACE_DNS, "shop.example")

@durable
def label():
    yield from Now()
    return {}
"""


@pytest.mark.parametrize(
    ("expression", "codes"),
    [
        ("uuid.uuid8()", ["RPY11"]),
        ("uuid8()", ["RPY11"]),
        ("uuid.uuid9()", ["RPY11"]),
        ("statistics.kde_random([1, 2], 1)()", ["RPY11"]),
        ("uuid8(1, 2, 3)  # raftoral: allow RPY11 because it has all three parts", []),
        ("uuid.uuid3(SHOP, 'a'), uuid.UUID(int=1), uuid.NIL, uuid.SafeUUID.safe", []),
    ],
)
def test_the_lint_allows_only_the_pure_names(tmp_path, expression, codes):
    """A function that a later Python adds to `uuid` is refused too."""
    (tmp_path / "labels.py").write_text(SOURCE.format(expression))
    reports = check_paths([tmp_path]).reports
    assert [each.code for report in reports for each in report.diagnostics] == codes


def test_the_guard_allows_only_the_pure_names():
    """It shares the lint's table."""
    guarded = guard_module(uuid, "uuid")
    assert guarded.uuid5(guarded.NAMESPACE_DNS, "a") == uuid.uuid5(uuid.NAMESPACE_DNS, "a")
    with pytest.raises(NotRepeatable, match=r"uuid\.uuid8"):
        guarded.uuid8()
