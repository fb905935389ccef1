"""The marker `warns`. Raftoral's warnings bypass `pytest.warns` and the warning filters."""

import pytest


def _unreported(item):
    plugin = item.config.pluginmanager.get_plugin("raftoral")
    return item.config.stash[plugin._REPORTER]._slips


def _texts(item):
    return [text for mark in item.iter_markers("warns") for text in mark.args]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    """Fail a test that lacks a warning which it expects."""
    result = yield
    for text in _texts(item):
        if not any(text in slip.message for slip in [*_unreported(item)]):
            pytest.fail(f"no warning has the text {text!r}")
    return result


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item):
    """Keep expected warnings out of the summary."""
    slips = _unreported(item)
    for slip in [*slips]:
        if any(text in slip.message for text in _texts(item)):
            del slips[slip]
