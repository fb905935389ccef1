"""Set the encoding of the command-line arguments and the standard streams, independently of the locale."""

from __future__ import annotations

import io
import os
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


def restart_for_arguments() -> None:
    """Restart in Python's UTF-8 mode if the locale is ASCII and the arguments are not.

    Decoding the arguments again is not enough, because a non-ASCII path could still not be opened.
    """
    if (
        sys.getfilesystemencoding() == "ascii"
        and not all(word.isascii() for word in sys.argv[1:])
        and "utf8" not in sys._xoptions  # noqa: SLF001 - documented
    ):
        os.execv(sys.executable, [sys.executable, "-X", "utf8", *sys.orig_argv[1:]])  # noqa: S606
