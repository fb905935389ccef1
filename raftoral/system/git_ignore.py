"""Keeps the files that hold real values or keys out of Git.

Someone exports a customer's run into the project's folder, to debug it. The next ``git add .`` would publish the
customer's address. So whoever writes such a file first lists it in the ``.gitignore`` beside it.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path


def ignore(folder: Path, *patterns: str) -> None:
    """Add to a folder's ``.gitignore`` the patterns that it lacks. Raises `OSError`."""
    file = folder / ".gitignore"
    text = file.read_bytes() if file.exists() else b""
    if new := [line for line in map(os.fsencode, patterns) if line not in text.splitlines()]:
        with file.open("ab") as out:
            out.write(b"\n" if text and not text.endswith(b"\n") else b"")
            out.writelines(line + b"\n" for line in new)


def is_in_repository(folder: Path) -> bool:
    """Return whether a folder is inside a working tree."""
    resolved = folder.resolve()
    return any((each / ".git").exists() for each in (resolved, *resolved.parents))


def ignore_in_repository(folder: Path, *patterns: str) -> bool:
    """Like `ignore`, but only inside a Git working tree. Return whether the patterns are now listed.

    An error is swallowed: if the folder cannot be written, the caller's own write reports that.
    """
    with suppress(OSError, ValueError):
        if is_in_repository(folder):
            ignore(folder, *patterns)
            return True
    return False


def ignore_file(file: str | os.PathLike[str]) -> str:
    """Keep one file out of Git. Return a note for the user, which is empty outside a working tree."""
    path = Path(file)
    # Match only this file in this folder, so escape Git's wildcards. A pattern cannot hold a line break, so ``?``
    # stands for one.
    pattern = "/" + re.sub(r"([][*?\\ ])", r"\\\1", path.name).replace("\n", "?")
    if not (path.is_file() and ignore_in_repository(path.parent, pattern)):
        return ""
    return f"{path.parent / '.gitignore'} keeps {path.name} out of Git; `git add -f` commits it all the same"
