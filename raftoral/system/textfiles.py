"""Reads user-written text files: UTF-8 or UTF-16, with or without a byte order mark, with any line endings."""

from __future__ import annotations

import codecs
import re
import sys
from typing import TYPE_CHECKING, BinaryIO, Final

if TYPE_CHECKING:
    from pathlib import Path

BYTES_MAX: Final = 16 * 1024 * 1024
"""Size limit, so that a wrong path to a huge file or a device fails quickly."""

_BYTE_ORDER_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # Before UTF-16, whose mark is a prefix of this one.
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_UNMARKED_UTF16: Final = re.compile(rb"([^\0]\0[^\0]\0)|\0[^\0]\0[^\0]")


class NotText(ValueError):
    """The bytes cannot be read as text. The message continues a sentence that starts with the file's name."""


class TooLarge(NotText):
    """The input is larger than `BYTES_MAX`."""


def detect_encoding(data: bytes) -> str:
    """Detect the encoding of ``data`` from its byte order mark or a UTF-16 byte pattern. The default is UTF-8."""
    for mark, encoding in _BYTE_ORDER_MARKS:
        if data.startswith(mark):
            return encoding
    if match := _UNMARKED_UTF16.match(data):
        return "utf-16-le" if match[1] else "utf-16-be"
    return "utf-8"


def decode(data: bytes, errors: str = "strict") -> str:
    """Decode ``data``, removing the byte order mark and keeping the line endings.

    Raises `NotText` if that fails. Legacy code pages are not guessed.
    """
    encoding = detect_encoding(data)
    try:
        return data.decode(encoding, errors).lstrip("\ufeff")
    except UnicodeDecodeError as error:
        line = to_lf(error.object[: error.start].decode(error.encoding, "replace")).count("\n") + 1
        name = "-".join(encoding.upper().split("-")[:2])
        raise NotText(
            f"is not {name} text: {error.reason} in line {line}; save it as UTF-8"
        ) from None


def to_lf(text: str) -> str:
    """Convert all line endings to LF."""
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_text(path: Path, errors: str = "strict") -> str:
    """Return the text of a file with LF line endings. Raises `OSError` or `NotText`."""
    with path.open("rb") as file:
        return _read(file, errors)


def read_stdin() -> str:
    """Return all of standard input, like `read_text`."""
    if not hasattr(sys.stdin, "buffer"):  # The caller has replaced stdin with a text stream.
        return to_lf(sys.stdin.read())
    return _read(sys.stdin.buffer, "strict")


def _read(file: BinaryIO, errors: str) -> str:
    if len(data := file.read(BYTES_MAX + 1)) > BYTES_MAX:
        raise TooLarge(f"is larger than {BYTES_MAX // 2**20} MiB")
    return to_lf(decode(data, errors))
