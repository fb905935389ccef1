"""Diverts what the process prints, logs or warns of, so that it does not overwrite the full screen."""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, NamedTuple, TextIO

from raftoral.system import platforms

if TYPE_CHECKING:
    from collections.abc import Iterator


class Capture(NamedTuple):
    """``terminal`` still writes to the terminal, and ``output`` reads what was diverted."""

    terminal: TextIO
    output: TextIO


@contextmanager
def capture_output() -> Iterator[Capture]:
    """Send both standard streams to a file, which unlike a pipe never blocks its writer.

    On Unix, the file descriptors 1 and 2 themselves are diverted, since log handlers and subprocesses write to them
    without looking at `sys.stdout`. On Windows, the screen is drawn through those descriptors, so they must stay as
    they are. There, only `sys.stdout` and `sys.stderr` are replaced.
    """
    with ExitStack() as stack:
        folder = stack.enter_context(TemporaryDirectory(ignore_cleanup_errors=True))
        file, terminal = Path(folder, "output"), sys.stdout
        encoding = terminal.encoding
        sink = stack.enter_context(
            file.open("a", buffering=1, encoding=encoding, errors="backslashreplace")
        )
        output = stack.enter_context(file.open(encoding=encoding, errors="replace"))
        if not platforms.IS_UNIX:
            stack.enter_context(redirect_stdout(sink))
            stack.enter_context(redirect_stderr(sink))
        else:
            # Keep a copy of descriptor 1, standard output, on which the screen is drawn.
            terminal = stack.enter_context(os.fdopen(os.dup(1), "w", encoding=encoding))
            for number, stream in enumerate((sys.stdout, sys.stderr), 1):
                stream.flush()
                # On exit these run in reverse: flush into the file, restore the descriptor, and close its copy.
                stack.callback(os.close, saved := os.dup(number))
                stack.callback(os.dup2, saved, number)
                stack.callback(stream.flush)
                os.dup2(sink.fileno(), number)
        yield Capture(terminal, output)
