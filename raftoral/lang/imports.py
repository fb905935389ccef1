"""Bundles a multi-file program into one text, the form in which it is sent, hashed and stored.

The imported files follow the main file, each after a marker line such as ``#~ file "types.rwf"``. A deployed
version therefore never depends on a file that can change, and the registry holds its complete source. Lines and
columns in the main file are unchanged.
"""

from __future__ import annotations

import posixpath
import re
from typing import TYPE_CHECKING, Final

from raftoral.lang.source import Source

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

FILES_MAX: Final = 64
"""The most files that a program may consist of."""

_MARK = re.compile(r'^#~ file "([^"\n]*)"\n', re.MULTILINE)


def join_files(source: Source, imported: Mapping[str, Source]) -> str:
    """Return the bundled text of a main file and its imports."""
    parts = [source.text]
    for path in sorted(imported):
        parts.append(f'#~ file "{path}"\n{imported[path].text}')
    return "".join(parts)


def split(source: Source) -> tuple[Source, dict[str, Source]]:
    """Split a bundled text into the main file and the imported files by path."""
    marks = list(_MARK.finditer(source.text))
    if not marks:
        return source, {}
    files = {}
    for number, mark in enumerate(marks):
        end = marks[number + 1].start() if number + 1 < len(marks) else len(source.text)
        path = mark[1]
        files[path] = Source(path, source.text[mark.end() : end])
    return Source(source.path, source.text[: marks[0].start()]), files


_IMPORT = re.compile(r'^[ \t]*import[ \t]+"([^"\\\n{}]*)"', re.MULTILINE)


def path_of(importer: str, written: str) -> str:
    """Resolve an import to a path relative to the main file's directory.

    ``importer`` is the path of the importing file, and ``written`` is the path in its `import` statement.
    """
    return posixpath.normpath(posixpath.join(posixpath.dirname(importer), written))


def loader_for(path: str, files: Mapping[str, Source]) -> Callable[[str], Source | None]:
    """Return the loader with which one of a program's imported ``files`` compiles as a main file."""

    def load(relative: str) -> Source | None:
        file = files.get(path_of(path, relative))
        return None if file is None else Source(relative, file.text)

    return load


def bundle_imports(source: Source, load: Callable[[str], Source | None]) -> Source:
    """Bundle a source with all its transitive imports that ``load`` can find.

    Only the `import` lines are inspected. Missing or invalid files are reported later, by the compiler.
    """
    main = source.clean()
    # Imports are relative to the main file's directory, so a file that imports the main file finds it under this name.
    name = source.path.replace("\\", "/").rsplit("/", 1)[-1]
    files: dict[str, Source] = {}
    todo = [(name, main)]
    while todo and len(files) < FILES_MAX:
        importer, current = todo.pop()
        for written in _IMPORT.findall(current.text):
            path = path_of(importer, written)
            file = None if path in files or path == name else load(path)
            if file is not None:
                files[path] = file.clean()
                todo.append((path, files[path]))
    return Source(source.path, join_files(main, files))
