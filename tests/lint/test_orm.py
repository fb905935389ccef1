"""Django's ORM in workflow code is reported, also through the project's own models."""

import pytest

from raftoral.lint.check import check_paths

MODELS = """
from django.db import models
from model_utils.models import TimeStampedModel

class Base(models.Model):
    active = models.Manager()

class Order(Base):
    LIMIT = 3
    total = models.IntegerField()

    class State(models.TextChoices):
        NEW = "new"

    @classmethod
    def newest(cls):
        return cls.objects.last()

class Stamped(TimeStampedModel): ...

class Cart:
    objects = ()

    def save(self): ...
"""

WORKFLOW = """
from raftoral import Compute, durable
from raftoral.django import node, start_in_transaction
from shop import Cart, Order, Stamped

@durable
def w():
    yield from Compute("first", "f")
    {}
"""


@pytest.mark.parametrize(
    ("statement", "is_reported"),
    [
        ("Order.objects.filter(pk=1).count()", True),
        ("Order.active.count()", True),
        ("Order(total=1).save()", True),
        ("order = Order(pk=1); order.delete()", True),
        ("Order.newest()", True),
        ("Stamped.objects.count()", True),
        ('start_in_transaction("other")', True),
        ('node.start("other")', True),
        ("return Order.LIMIT, Order.State.NEW", False),
        ('yield from Compute("n", Order.objects.count).retry(3, never=Order.DoesNotExist)', False),
        ("Cart().save(); return Cart.objects", False),
    ],
)
def test_a_query_is_an_error(statement, is_reported, tmp_path):
    """It is no error, because earlier releases registered such workflows."""
    (tmp_path / "shop.py").write_text(MODELS)
    (tmp_path / "app.py").write_text(WORKFLOW.format(statement))
    reports = check_paths([tmp_path / "app.py"]).reports
    found = [(each.code, each.severity) for report in reports for each in report.diagnostics]
    assert found == [("RPY32", "error")] * is_reported


@pytest.mark.parametrize("comment", ["", "  # raftoral: allow RPY12 because it is pure"])
def test_a_helper_of_django_gets_its_own_reason_and_can_be_allowed(comment, tmp_path):
    """Not all of Django performs I/O."""
    (tmp_path / "shop.py").write_text(MODELS)
    source = f"from django.utils.html import escape{comment}{WORKFLOW.format('escape(1)')}"
    (tmp_path / "app.py").write_text(source)
    reports = check_paths([tmp_path / "app.py"]).reports
    found = ["part of Django" in each.message for report in reports for each in report.diagnostics]
    assert found == ([] if comment else [True])
