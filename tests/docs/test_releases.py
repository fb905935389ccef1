"""The guide to changing a Python workflow, followed on a real node."""

import itertools
import re

import pytest

from raftoral import BlockingNode, DefinitionRefused
from raftoral.cli import main
from raftoral.codec import unpack
from raftoral.registry.apps import load_app
from raftoral.replay.history import ActivityEnded, decode
from tests.docs.check import ROOT, blocks_of
from tests.waiting import until


class Reader:
    """Takes the guide's blocks in order. Each edit gets a file of its own, since a module is imported once."""

    def __init__(self, folder, capsys):
        blocks = blocks_of(ROOT / "docs/ship/python-versions.md")
        self.blocks = [each for each in blocks if each.said("run by")]
        self._folder, self._capsys, self._numbers = folder, capsys, itertools.count()
        self.node = None
        self._save(self.blocks.pop(0).text)

    def _save(self, source):
        file = self._folder / f"dunning_{next(self._numbers)}.py"
        file.write_text(source)
        self._source, self.app = source, f"{file}:registry"

    def edit(self):
        """Apply the next block, which is a diff."""
        self._save(self.blocks.pop(0).applied_to(self._source))

    def command(self):
        """Run the next block, compare its output, and return the exit code."""
        ((line, *expected),) = self.blocks.pop(0).commands()
        words = [each.replace("app.py:registry", self.app) for each in line.split()[1:]]
        self._capsys.readouterr()
        code = main([*words, "--node", self.node.node.url])
        printed = self._capsys.readouterr().out
        for each in expected:
            assert re.search("(?m)^" + re.escape(each).replace(r"\.\.\.", ".*") + "$", printed), (
                printed
            )
        return code

    def restart(self):
        """Restart the node on the current code."""
        self.stop()
        settings = {"data": self._folder / "data", "http": "127.0.0.1:0", "trust": "user"}
        node = BlockingNode(load_app(self.app), groups=1, **settings)
        node.start()
        self.node = node

    def stop(self):
        """Stop the node if it runs."""
        if node := self.node:
            self.node = None
            node.stop()

    def remind(self, run_id, *expected):
        """Send the signal, and wait until these are all the texts that the run has sent."""

        def texts():
            events = map(decode, self.node.history(run_id).events)
            return tuple(
                unpack(each.call)[1][1] for each in events if isinstance(each, ActivityEnded)
            )

        self.node.signal(run_id, "overdue", start="dunning", input=[run_id])
        until(lambda: texts() == expected)


@pytest.mark.long
def test_one_function_goes_through_five_releases(tmp_path, monkeypatch, capsys, request):
    """Its first run lives through four of them, and the check stops the two edits that would strand it."""
    monkeypatch.chdir(tmp_path)
    reader = Reader(tmp_path, capsys)
    request.addfinalizer(reader.stop)
    typo, text, copy = "Plaese pay", "Please pay", "Copy to accounting"
    reader.restart()
    reader.remind("i-1", typo)

    reader.edit()
    assert reader.command() == 0
    reader.restart()

    reader.edit()
    assert reader.command() == 1
    with pytest.raises(DefinitionRefused, match="run i-1 would not continue"):
        reader.restart()
    reader.edit()
    reader.restart()
    reader.remind("i-1", typo, text)

    reader.edit()
    reader.restart()
    until(lambda: reader.node.definitions()[-1].share == 100)
    reader.remind("i-2", text, copy)

    reader.edit()
    assert reader.command() == 1
    reader.remind("i-1", typo, text, text)
    assert reader.node.wait("i-1", 30).status == "completed"
    reader.restart()
    reader.remind("i-2", text, copy, text, copy)
    assert not reader.blocks
