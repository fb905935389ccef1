"""Django keeps its caches in a context variable, and each attempt has a context of its own."""

import pytest

from tests.frameworks.django_guide import FILES, site  # noqa: F401

pytestmark = [pytest.mark.long, pytest.mark.processes]

WORKFLOW = """
from django.core.cache import caches

seen = set()

@activity("shop.count_caches", process=True)
def count_caches() -> int:
    seen.add(caches["default"])
    return len(seen)

@durable
def twice() -> Flow[int]:
    yield from Compute("first", count_caches)
    return (yield from Compute("second", count_caches))
"""


@pytest.mark.release
def test_the_attempts_of_a_process_share_its_caches(site):  # noqa: F811
    """Each would otherwise open its own connections."""
    for block in (FILES[0], FILES[2]):
        site.add(block.title, block.text)
    site.add(FILES[2].title, WORKFLOW)
    code = "from raftoral.django import node; node.start(); print(node.run('twice'))"
    assert site.run(f'python manage.py shell -v 0 -c "{code}"').splitlines()[-1] == "1"
