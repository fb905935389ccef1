"""Fixtures for the tests of commands."""

import pytest


@pytest.fixture
def no_wait_for_node(monkeypatch):
    """Skip the seconds for which a command waits for a local node to start."""
    monkeypatch.setattr("raftoral.cli.shared.options._await_node", str)
