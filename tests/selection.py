"""Splits the tests between `make test` and `make test-long`, which select by the marker `long`."""

import pytest

SERVERS = ("postgres", "mariadb")
"""The fixtures that start a database server. A parameter that starts with one of these names requests it too."""


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """Mark as `long` the cases that need a database server, and all but one of a `sampled` test."""
    sampled = set()
    for item in items:
        if _needs_server(item):
            item.add_marker(pytest.mark.long)
        if item.get_closest_marker("sampled") and not item.get_closest_marker("long"):
            test = (item.parent, item.originalname)
            if test in sampled:
                item.add_marker(pytest.mark.long)
            sampled.add(test)


def _needs_server(item):
    parameters = item.callspec.params.values() if hasattr(item, "callspec") else ()
    names = (*item.fixturenames, *parameters)
    return any(isinstance(name, str) and name.startswith(SERVERS) for name in names)
