"""Configure logging for the command line: one line per record on stderr, at the level RAFTORAL_LOG."""

from __future__ import annotations

import json
import logging
import os
import sys
from datetime import UTC, datetime
from typing import Final

from raftoral.registry.interceptors import log_fields
from raftoral.replay.text import visible

FIELDS: Final = (
    "run",
    "workflow",
    "step",
    "attempt",
    "activity",
    "who",
    "what",
    "source",
    "outcome",
)
LEVELS: Final = ("debug", "info", "warning", "error")


class _OneLine(logging.Formatter):
    """Formats each record, including its traceback, as one line, so that logs can be counted and shipped.

    On a terminal, tracebacks keep their line breaks for readability. Control characters are escaped.
    """

    def format(self, record: logging.LogRecord) -> str:
        text = super().format(record)
        return visible(text, keep="\n\t" if sys.stderr.isatty() else "")


class _Json(logging.Formatter):
    """Formats each record as one line of JSON, omitting fields that are None."""

    def format(self, record: logging.LogRecord) -> str:
        entry = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
            **{name: getattr(record, name, None) for name in FIELDS},
            "traceback": self.formatException(record.exc_info)
            if record.exc_info
            else record.exc_text,
        }
        return json.dumps(
            {name: value for name, value in entry.items() if value is not None}, default=str
        )


def set_up(default: str) -> None:
    """Send log records to stderr.

    RAFTORAL_LOG sets the level (debug, info, warning or error) and overrides ``default``.
    RAFTORAL_LOG_FORMAT=json selects JSON lines.
    """
    requested = os.environ.get("RAFTORAL_LOG", default).lower()
    level = requested if requested in LEVELS else default
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_OneLine("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    if os.environ.get("RAFTORAL_LOG_FORMAT", "").lower() == "json":
        handler.addFilter(log_fields)
        handler.setFormatter(_Json())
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
