"""Set the encoding of the standard streams, independently of the locale."""

from __future__ import annotations

import io
import sys
from contextlib import suppress


def set_up() -> None:
    """Use UTF-8 for pipes and files. A terminal keeps its encoding, with unsupported characters escaped."""
    for stream, encoding, errors in (
        (sys.stdin, "utf-8-sig", "replace"),
        (sys.stdout, "utf-8", "backslashreplace"),
        (sys.stderr, "utf-8", "backslashreplace"),
    ):
        if isinstance(stream, io.TextIOWrapper):
            with suppress(ValueError):  # The stream is closed, or has already been read from.
                stream.reconfigure(encoding=None if stream.isatty() else encoding, errors=errors)
