"""Saves the history of a failed test for the debugger."""

from __future__ import annotations

import re
from collections import deque
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftoral.replay.effects import Workflow
from raftoral.runtime.history.rhx import write_rhx
from raftoral.system.platforms import join_words, relative_path

if TYPE_CHECKING:
    from raftoral.interface.views import HistoryView

FOLDER: Final = Path(".raftoral", "failed")

RECENT_RUNS: Final[deque[tuple[HistoryView, Any]]] = deque(maxlen=3)
"""The latest runs of `raftoral.testing.run`, with their code. The pytest plugin saves them if the test fails."""


def save_history(title: str, history: HistoryView, code: object) -> str:
    """Save a history in `FOLDER`. Return the command that opens it, or a message if there is no such command.

    ``code`` is the run's Python workflow or the path of its `.rwf` file. For any other value, the command uses
    the source stored in the history.
    """
    # Such as `test-refund-3fa9c1.rhx`: the title, and the start of the history's digest.
    file = (
        FOLDER / f"{re.sub(r'[^A-Za-z0-9]+', '-', title).strip('-'):.80}-{history.sha256[:6]}.rhx"
    )
    try:
        FOLDER.mkdir(parents=True, exist_ok=True)
        (FOLDER / ".gitignore").write_text("*\n")
        file.write_bytes(write_rhx(history))
    except OSError as error:
        return f"cannot save the history in {FOLDER}: {error.strerror}"
    words = ["raftoral", "repl", str(file)]
    if isinstance(code, Workflow):
        function = code.function
        if "<locals>" in function.__qualname__:
            return f"{file} has the history; to open it, define {code.name} at module level"
        # A module in a package is named by its import path, and any other by its file.
        module = (
            function.__module__
            if "." in function.__module__
            else relative_path(function.__code__.co_filename)
        )
        words += ["--app", f"{module}:{function.__name__}"]
    elif isinstance(code, str) and code.lower().endswith(".rwf"):
        words += ["--on", code]
    return join_words(words)
