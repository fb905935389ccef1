"""Configure logging for the command line: one line per record on stderr, at the level RAFTORAL_LOG."""

from __future__ import annotations

import logging
import os
import sys
from typing import Final

from raftoral.replay.display.text import visible
from raftoral.runtime.base.logs import json_handler

LEVELS: Final = ("debug", "info", "warning", "error")


class _OneLine(logging.Formatter):
    """Formats each record, including its traceback, as one line, so that logs can be counted and shipped.

    On a terminal, tracebacks keep their line breaks for readability. Control characters are escaped.
    """

    def format(self, record: logging.LogRecord) -> str:
        text = super().format(record)
        return visible(text, keep="\n\t" if sys.stderr.isatty() else "")


def set_up(default: str) -> None:
    """Send log records to stderr.

    RAFTORAL_LOG sets the level (debug, info, warning or error) and overrides ``default``.
    RAFTORAL_LOG_FORMAT=json selects JSON lines.
    """
    requested = os.environ.get("RAFTORAL_LOG", default).lower()
    level = requested if requested in LEVELS else default
    if (handler := json_handler()) is None:
        handler = logging.StreamHandler(sys.stderr)
        handler.setFormatter(_OneLine("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(logging.WARNING)  # for the loggers of other libraries
    logging.getLogger("raftoral").setLevel(level.upper())
    if requested != level:
        logging.getLogger("raftoral").warning(
            "RAFTORAL_LOG must be one of %s, not %r; using %s",
            ", ".join(LEVELS),
            requested,
            default,
        )


def set_up_for_development() -> None:
    """Like `set_up`, but show the application's INFO records, and the audit log only if RAFTORAL_LOG is set."""
    set_up("info")
    if logging.getLogger("raftoral").isEnabledFor(logging.INFO):
        logging.getLogger().setLevel(logging.INFO)
    if "RAFTORAL_LOG" not in os.environ:
        logging.getLogger("raftoral.audit").setLevel(logging.WARNING)
