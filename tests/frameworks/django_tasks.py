"""The helpers of `test_django_tasks.py` that other tests use too."""

import django

from tests.docs.check import ROOT, blocks_of
from tests.frameworks.django_guide import site  # noqa: F401


def follow_guide(site):  # noqa: F811
    """Write the files of the guide, and return all its blocks."""
    blocks = blocks_of(ROOT / "docs/integrate/django-tasks.md")
    for block in (each for each in blocks if each.title):
        text = block.text.replace('"raftoral.django"]', '"raftoral.django", "shop"]')
        if django.VERSION < (6, 0):
            text = text.replace("django.tasks import", "django_tasks import")
        site.add(block.title, text)
    return blocks
