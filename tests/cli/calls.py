"""The helpers of `test_calls.py` that other tests use too."""

import itertools

import pytest

from raftoral import BlockingNode
from raftoral.cli import main
from raftoral.registry.apps import load_app

APP = """
from raftoral import Flow, ReceiveSignal, Registry, durable

@durable
def fine(patron: str, cents: int) -> Flow[str]:
    if cents == 0:
        yield from ReceiveSignal("waive")
    return patron

registry = Registry.of(__name__)
"""

NOTICE = """
workflow notice version 1 (patron: string, cents: int) -> string {
  signal waive()
  if cents == 0 { await waive }
  return patron
}
"""

_numbers = itertools.count()


class Library:
    """A node with a child in each language, and a folder for files."""

    def __init__(self, folder, node, capsys):
        self.folder, self.node, self.capsys = folder, node, capsys

    def write(self, text, suffix=".rwf"):
        """Return the path of a new file."""
        path = self.folder / f"library_{next(_numbers)}{suffix}"
        path.write_text(text)
        return str(path)

    def run(self, *arguments):
        """Return the exit code of a command, and all that it prints."""
        self.capsys.readouterr()
        return main([*arguments]), "".join(self.capsys.readouterr())


@pytest.fixture
def library(tmp_path, monkeypatch, capsys):
    """Yield a `Library` whose children are deployed."""
    monkeypatch.chdir(tmp_path)
    library = Library(tmp_path, None, capsys)
    library.app, library.notice = library.write(APP, ".py"), library.write(NOTICE)
    with BlockingNode(
        load_app(library.app), data=tmp_path / "data", listen="127.0.0.1:0", groups=1
    ) as node:
        monkeypatch.setenv("RAFTORAL_NODE", node.node.url)
        node.deploy(NOTICE)
        library.node = node
        yield library
