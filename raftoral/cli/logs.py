"""Where log lines go: stderr, one line an event, from the level that RAFTORAL_LOG names."""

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
    """Keeps an event on one line, tracebacks too, so that lines can be counted and shipped.

    A terminal gets the lines of a traceback as they are: a person reads them. Control characters are escaped.
    """

    def format(self, record: logging.LogRecord) -> str:
        text = super().format(record)
        return visible(text, keep="\n\t" if sys.stderr.isatty() else "")


class _Json(logging.Formatter):
    """One JSON object a line, with the fields of the record that have a value."""

    def format(self, record: logging.LogRecord) -> str:
        found = {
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
            {name: value for name, value in found.items() if value is not None}, default=str
        )


def set_up(default: str) -> None:
    """Send log lines to stderr, from level RAFTORAL_LOG (debug, info, warning, error) up; RAFTORAL_LOG_FORMAT may be json."""
    wanted = os.environ.get("RAFTORAL_LOG", default).lower()
    level = wanted if wanted in LEVELS else default
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_OneLine("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    if os.environ.get("RAFTORAL_LOG_FORMAT", "").lower() == "json":
        handler.addFilter(log_fields)
        handler.setFormatter(_Json())
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(logging.WARNING)  # other libraries speak up only when something is wrong
    logging.getLogger("raftoral").setLevel(level.upper())
    if wanted != level:
        logging.getLogger("raftoral").warning(
            "RAFTORAL_LOG is one of %s, not %r; using %s", ", ".join(LEVELS), wanted, default
        )
