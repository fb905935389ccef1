"""The helpers of `test_visibility.py` that other tests use too."""

from tests.runtime.virtual_node import VirtualNode


def clients(site):
    """Return a client of each node."""
    return [VirtualNode(each, site.unique) for each in site.engines.values()]
