"""The encoding of the command line and of the standard streams, in any locale."""

from __future__ import annotations

import io
import os
import sys
from contextlib import suppress


def set_up() -> None:
    """Use UTF-8 in pipes and files. A terminal keeps its encoding, and gets escapes for the characters it lacks."""
    for stream, encoding, errors in (
        (sys.stdin, "utf-8-sig", "replace"),
        (sys.stdout, "utf-8", "backslashreplace"),
        (sys.stderr, "utf-8", "backslashreplace"),
    ):
        if isinstance(stream, io.TextIOWrapper):
            with suppress(ValueError):  # It is closed, or the caller has read from it.
                stream.reconfigure(encoding=None if stream.isatty() else encoding, errors=errors)


def restart_for_arguments() -> None:
    """Restart in Python's UTF-8 mode if the locale is ASCII and the arguments are not.

    Decoding them again would not do: a path among them could then not be opened.
    """
    if (
        sys.getfilesystemencoding() == "ascii"
        and not all(word.isascii() for word in sys.argv[1:])
        and "utf8" not in sys._xoptions  # noqa: SLF001 - documented
    ):
        os.execv(sys.executable, [sys.executable, "-X", "utf8", *sys.orig_argv[1:]])  # noqa: S606
