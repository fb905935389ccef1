"""Reads the text files that users write: UTF-8, with or without a byte order mark, with any line endings."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, BinaryIO, Final

if TYPE_CHECKING:
    from pathlib import Path

BYTES_MAX: Final = 16 * 1024 * 1024
"""Size limit, so that a wrong path to a huge file or a device fails quickly."""


class NotText(ValueError):
    """The bytes cannot be read as text. The message continues a sentence that starts with the file's name."""


class TooLarge(NotText):
    """The input is larger than `BYTES_MAX`."""


def decode(data: bytes) -> str:
    """Return the text in ``data``, with its line endings. Raises `NotText`."""
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        # Count the lines up to and including the first bad byte.
        line = len(error.object[: error.start + 1].splitlines())
        raise NotText(
            f"is not UTF-8 text: {error.reason} in line {line}; save it as UTF-8"
        ) from None


def to_lf(text: str) -> str:
    """Convert all line endings to LF."""
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_text(path: Path) -> str:
    """Return the text of a file with LF line endings. Raises `OSError` or `NotText`."""
    with path.open("rb") as file:
        return _read(file)


def read_stdin() -> str:
    """Return all of standard input, like `read_text`."""
    if not hasattr(sys.stdin, "buffer"):  # The caller has replaced stdin with a text stream.
        return to_lf(sys.stdin.read())
    return _read(sys.stdin.buffer)


def _read(file: BinaryIO) -> str:
    if len(data := file.read(BYTES_MAX + 1)) > BYTES_MAX:
        raise TooLarge(f"is larger than {BYTES_MAX // 2**20} MiB")
    return to_lf(decode(data))
