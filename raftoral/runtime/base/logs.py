"""Formats log records as JSON, and escapes control characters from application values for any handler.

A value may contain escape sequences, which would act on the terminal that shows the log (`escape_record`). In an
encrypted cluster, an error tracker must also not get the values in the frames of a logged exception (`WithoutFrames`).
"""

from __future__ import annotations

import json
import logging
from datetime import UTC, datetime
from traceback import format_exception, format_tb
from typing import Final

from raftoral.registry.interceptors import log_fields
from raftoral.replay.display.text import visible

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
"""The attributes of a log record that become JSON fields. The first five say which step was running, and the others
describe a request in the audit log."""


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


def format_as_json(handler: logging.Handler) -> None:
    """Make a handler write JSON lines."""
    # This filter drops nothing. It adds the current run and step to each record.
    handler.addFilter(log_fields)
    handler.setFormatter(_Json())


def escape_record(record: logging.LogRecord) -> bool:
    """Logging filter that escapes a record's arguments and traceback, except for newlines and tabs."""
    if isinstance(record.args, tuple):
        record.args = tuple(map(_escape, record.args))
    # ``exc_info`` is (type, exception, traceback).
    if record.exc_info and (error := record.exc_info[1]) is not None:
        # If `exc_text` is set, `logging.Formatter` prints it instead of formatting `exc_info`.
        trace = "".join(format_exception(error)).rstrip("\n")
        if (escaped := visible(trace, keep="\n\t")) != trace:
            record.exc_text = escaped
    return True


class WithoutFrames(logging.Filter):
    """Turns logged exceptions into text, because error trackers export the variables of frames."""

    _LOGGERS: tuple[str, ...] = (
        "raftoral.alerts",
        "raftoral.api",
        "raftoral.groups.host",
        "raftoral.interceptors",
        "raftoral.node",
        "raftoral.outbox",
        "raftoral.remote",
        "raftoral.transactions",
        "raftoral.transport.rpc",
        "raftoral.workers",
    )
    """Our loggers that log exceptions. A test checks that none is missing. Those whose messages may quote values too
    are listed in a subclass, `raftoral.runtime.base.encryption.PrivateLogs`."""

    def install(self) -> None:
        """Filter until `remove`."""
        for name in self._LOGGERS:
            logging.getLogger(name).addFilter(self)

    def remove(self) -> None:
        """Stop filtering."""
        for name in self._LOGGERS:
            logging.getLogger(name).removeFilter(self)

    def filter(self, record: logging.LogRecord) -> bool:
        """Apply `drop_frames`."""
        drop_frames(record)
        return True


def drop_frames(record: logging.LogRecord) -> None:
    """Replace a record's exception with the text of its traceback and its type, which quote no value."""
    if record.exc_info:
        _, error, trace = record.exc_info
        record.exc_text = "".join(format_tb(trace)) + type(error).__name__
        record.exc_info = None


def _escape(value: object) -> object:
    return visible(value, keep="\n\t") if isinstance(value, str) else value
