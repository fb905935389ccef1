"""Read `.rwf` files and their imports from the local disk."""

from __future__ import annotations

import errno
from typing import TYPE_CHECKING, Final

from raftoral.lang.source import Source

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

BYTES_MAX: Final = 1024 * 1024
"""Maximum number of bytes read. Four times the size limit of a program, so that the error can state the size."""


def read_file(path: Path) -> bytes:
    """Return the first `BYTES_MAX` bytes of a regular file.

    Raises `OSError` if it cannot be read. Pipes and devices are not opened, because reading them may block or
    never end.
    """
    if path.exists() and not path.is_file():
        raise OSError(errno.EINVAL, "not a plain file", str(path))
    with path.open("rb") as file:
        return file.read(BYTES_MAX)


def import_loader(file: Path) -> Callable[[str], Source | None]:
    """Return a function that loads the imports of ``file``, by paths relative to its folder."""

    def load(path: str) -> Source | None:
        try:
            return Source.from_bytes(path, read_file(file.parent / path))
        except (OSError, ValueError):  # ValueError: the path contains a NUL.
            return None

    return load
