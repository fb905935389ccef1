"""The life of two versions on a real node, as a transcript; the guide shows a part of it.

``raftoral ...`` is the command line. ``file NAME`` writes a file, ``until RUN events=N`` waits for a run,
``version RUN...`` and ``result RUN...`` ask for runs.
"""

from __future__ import annotations

import re
import shlex
import time
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from raftoral import BlockingNode, Registry
from raftoral.cli import main
from tests import transcript

if TYPE_CHECKING:
    from tests.transcript import Block

STORY = Path(__file__).parent / "transcripts" / "versions.txt"
GUIDE = Path(__file__).parents[2] / "docs" / "ship" / "versions.md"


@pytest.mark.long
def test_the_story_of_two_versions(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    rewrite: bool,
) -> None:
    """Deployed, checked against live runs, refused, deployed, migrated, taken back."""
    registry = Registry()
    for name in ("stock.reserve", "payments.charge"):
        registry.activity(name)(str.upper)
    registry.activity("fraud.score")(len)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("USER", "ann")
    with BlockingNode(
        registry, data=":memory:", listen="127.0.0.1:0", http="127.0.0.1:0", trust="user"
    ) as node:
        monkeypatch.setenv("RAFTORAL_NODE", node.node.url)

        def handle(block: Block) -> str:
            names = block.words()
            match block.name:
                case "raftoral":
                    code = main(shlex.split(block.command)[1:])
                    shown = capsys.readouterr()
                    return f"{shown.out}{shown.err}" + (f"exit code {code}" if code else "")
                case "file":
                    Path(names[0]).write_text(block.input + "\n")
                case "until":
                    (events,) = block.numbers("events")
                    while len(node.history(names[0]).events) < events:
                        time.sleep(0.01)
                case "version":
                    return " ".join(f"{each}: {node.show(each).version}" for each in names)
                case "result":
                    return "\n".join(f"{each}: {node.wait(each).result}" for each in names)
                case _:
                    raise AssertionError(block.command)
            return ""

        transcript.run(STORY, handle, rewrite=rewrite)


def test_the_readme_shows_what_came_of_it() -> None:
    """Each command about versions in the guide, with its output, stands in the transcript as well."""
    shown = re.search(r"```console\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    assert shown is not None
    story = STORY.read_text()
    for part in shown[1].split("$ ")[1:]:
        command, _, output = part.rstrip().partition("\n")
        assert f"{command}\n----\n{output}" in story
