"""Escapes control characters from application values in log records, whichever handler formats them."""

from __future__ import annotations

from traceback import format_exception
from typing import TYPE_CHECKING

from raftoral.replay.text import visible

if TYPE_CHECKING:
    import logging


def escape_record(record: logging.LogRecord) -> bool:
    """Logging filter that escapes a record's arguments and traceback, except for newlines and tabs."""
    if isinstance(record.args, tuple):
        record.args = tuple(map(_escape, record.args))
    if record.exc_info and (error := record.exc_info[1]) is not None:
        # Formatters print this text in place of their own rendering of `exc_info`.
        trace = "".join(format_exception(error)).rstrip("\n")
        if (escaped := visible(trace, keep="\n\t")) != trace:
            record.exc_text = escaped
    return True


def _escape(value: object) -> object:
    return visible(value, keep="\n\t") if isinstance(value, str) else value
