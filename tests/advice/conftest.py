"""Nodes that the advised commands find."""

from contextlib import ExitStack

import pytest

from raftoral import BlockingNode, Registry
from tests.advice import stuck


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """An empty working folder."""
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture
def start(folder, monkeypatch):
    """Starts a node with the stuck workflows, on a folder whose name needs quotes."""
    with ExitStack() as stack:

        def start(data="my data", registry=None, **options):
            options = {"listen": "127.0.0.1:0", "groups": 1, **options}
            monkeypatch.setenv("RAFTORAL_NODE", data)
            node = BlockingNode(registry or Registry.of(stuck), data=data, **options)
            node.start()
            stack.callback(node.stop)
            return node

        yield start


@pytest.fixture(autouse=True)
def nothing_is_mended():
    """Tests reuse the ids of runs, so an earlier one must not have mended this one's step."""
    stuck.mended.clear()
