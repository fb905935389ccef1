"""The one reader of text that a person saved: UTF-8 or UTF-16, with or without a byte order mark, any line ends."""

from __future__ import annotations

import codecs
import re
import sys
from typing import TYPE_CHECKING, BinaryIO, Final

if TYPE_CHECKING:
    from pathlib import Path

BYTES_MAX: Final = 16 * 1024 * 1024
"""Reading stops here, so that a wrong path to a huge file or a device fails quickly."""

_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # It starts with the mark of UTF-16.
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_UNMARKED_UTF16: Final = re.compile(rb"([^\0]\0[^\0]\0)|\0[^\0]\0[^\0]")


class NotText(ValueError):
    """The bytes cannot be read as text. The message continues a sentence that starts with the file's name."""


class TooLarge(NotText):
    """There are more than `BYTES_MAX` bytes."""


def encoding_of(data: bytes) -> str:
    """Return the codec for ``data``: that of its byte order mark, UTF-16 if it starts like that, else UTF-8."""
    for mark, encoding in _MARKS:
        if data.startswith(mark):
            return encoding
    if found := _UNMARKED_UTF16.match(data):
        return "utf-16-le" if found[1] else "utf-16-be"
    return "utf-8"


def decode(data: bytes, errors: str = "strict") -> str:
    """Return the text without its byte order mark; line ends stay. Legacy code pages are not guessed: `NotText`."""
    encoding = encoding_of(data)
    try:
        return data.decode(encoding, errors).lstrip("\ufeff")
    except UnicodeDecodeError as error:
        line = to_lf(error.object[: error.start].decode(error.encoding, "replace")).count("\n") + 1
        name = "-".join(encoding.upper().split("-")[:2])
        raise NotText(
            f"is not {name} text: {error.reason} in line {line}; save it as UTF-8"
        ) from None


def to_lf(text: str) -> str:
    """Return ``text`` with LF for every line end."""
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_text(path: Path, errors: str = "strict") -> str:
    """Return the text of a file with LF line ends; raises `OSError` or `NotText`."""
    with path.open("rb") as file:
        return _read(file, errors)


def read_stdin() -> str:
    """Return all of standard input, like `read_text`."""
    if not hasattr(sys.stdin, "buffer"):  # The caller has replaced it with decoded text.
        return to_lf(sys.stdin.read())
    return _read(sys.stdin.buffer, "strict")


def _read(file: BinaryIO, errors: str) -> str:
    if len(data := file.read(BYTES_MAX + 1)) > BYTES_MAX:
        raise TooLarge(f"is larger than {BYTES_MAX // 2**20} MiB")
    return to_lf(decode(data, errors))
