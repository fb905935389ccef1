"""Finds references and renames symbols across the `.rwf` files of a workspace.

Suppose that `shop.rwf` declares the record `Order`, and `billing.rwf` imports it. To *check* a file is to parse and
type-check it. That gives a `Document`, whose ``index`` has the file's names, or is None if the file does not parse.
Each index has its own `Symbol` object for `Order`. So across files, a symbol is identified by the file that declares
it, its *home*, and by the span of its declaration. Only the home and the files that import it are checked, each at most
twice, so the cost is linear in the workspace.

The file that is being edited often has a half-written line. `Workspace.repaired` replaces such lines with ones that
parse, so that the rest of the file can still be searched.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from raftoral.errors import UsageError
from raftoral.lang import imports
from raftoral.lang.diagnostics import Diagnostics, Edit, Fix
from raftoral.lang.editor.completion import Document
from raftoral.lang.fixing import apply_fixes
from raftoral.lang.parse import check_limits, diagnose_syntax
from raftoral.lang.source import Source

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator
    from pathlib import Path

    from raftoral.lang.diagnostics import Diagnostic
    from raftoral.lang.symbols import Symbol


class Workspace:
    """The files of an editor during one request. ``read`` returns the text of a resolved path, or None."""

    def __init__(self, read: Callable[[Path], str | None]) -> None:
        self._read = read
        self._documents: dict[Path, Document] = {}
        self.broken_lines: dict[int, str] = {}
        """In a `repaired` workspace, the lines that were replaced, by their numbers from 1."""

    def repaired(self, file: Path) -> Workspace:
        """Return the files as if ``file`` had no syntax errors, so that the names in its other lines can be found."""
        document = self.document(file)
        # The file parses, or it exceeds the parser's limits on size and nesting, and so cannot be repaired.
        if document.index is not None or not check_limits(document.source, Diagnostics()):
            return self
        # The parser's diagnosis includes a repaired text.
        text = diagnose_syntax(document.source).text
        before, after = document.source.text.split("\n"), text.split("\n")
        changed = {
            n: old for n, (old, new) in enumerate(zip(before, after, strict=False), 1) if old != new
        }
        # The editor's positions refer to the text as written. If the repair has changed the number of lines anywhere
        # but at the end, they would point to other lines.
        changes_only_end = min(changed, default=len(before)) >= len(before)
        if len(before) != len(after) and not changes_only_end:
            return self
        workspace = Workspace(lambda path: text if path == file else self._read(path))
        workspace.broken_lines = changed
        return workspace

    def text(self, file: Path) -> str | None:
        """Return the text of a file, or None."""
        return self._read(file)

    def loader(self, file: Path) -> Callable[[str], Source | None]:
        """Return the function that loads the imports of a file."""

        def load(path: str) -> Source | None:
            try:
                text = self._read((file.parent / path).resolve())
            except OSError, ValueError, RuntimeError:  # A NUL, or a loop of links.
                return None
            return None if text is None else Source(path, text)

        return load

    def document(self, file: Path) -> Document:
        """Return a checked file."""
        if file not in self._documents:
            self._documents[file] = self.check(file)
        return self._documents[file]

    def check(self, file: Path) -> Document:
        """Check a file without keeping the result."""
        return Document(str(file), self._read(file) or "", self.loader(file))

    def depends_on(self, file: Path, other: Path) -> bool:
        """Return whether a file imports another one, directly or not. Neither has to parse."""
        bundle = imports.bundle_imports(
            Source(str(file), self._read(file) or ""), self.loader(file)
        )
        # The bundle is the file's text with all that it imports appended. `split` returns those files by path.
        _, imported = imports.split(bundle)
        return any((file.parent / path).resolve() == other for path in imported)

    def occurrences(
        self, file: Path, symbol: Symbol, files: Collection[Path]
    ) -> Iterator[tuple[Path, Symbol]]:
        """Yield each of ``files`` that declares or uses a symbol of ``file``, with its own `Symbol` for it."""
        key = home_of(file, symbol), symbol.span, symbol.kind
        for other in self._candidates(file, symbol, files, symbol.name):
            index = self.document(other).index
            for each in (*index.symbols, *index.imported) if index else ():
                if each.name == symbol.name and (home_of(other, each), each.span, each.kind) == key:
                    yield other, each

    def _candidates(
        self, file: Path, symbol: Symbol, files: Collection[Path], part: str
    ) -> Iterator[Path]:
        """Yield the files that can see a symbol and contain the text ``part``.

        Importers can refer to an *exported* symbol, such as a record. Any other, such as a local variable, is seen only
        by ``file``. The search for ``part`` comes first, since it is cheaper than following a file's imports.
        """
        home = home_of(file, symbol)
        for other in sorted({file, home, *files}) if symbol.is_exported else [file]:
            if part in (self._read(other) or "") and (
                other in (file, home) or self.depends_on(other, home)
            ):
                yield other

    def rename(
        self, file: Path, symbol: Symbol, name: str, files: Collection[Path]
    ) -> dict[Path, Fix]:
        """Return the edits that rename a symbol. Raises `UsageError` if they may be incomplete or add an error."""
        if (home := home_of(file, symbol)) not in files:
            raise UsageError(f"it is declared in {home}, outside the workspace; add that folder")
        # An error in a line or a file may hide a use, which would then keep the old name.
        for number, line in self.broken_lines.items():
            if re.search(rf"\b{re.escape(symbol.name)}\b", line):
                raise UsageError(f"line {number} may use it, so fix its syntax error first")
        for other in self._candidates(file, symbol, files, symbol.name):
            if other != home and (errors := _errors(self.document(other))):
                raise UsageError(
                    f"{other.name} may use it, so fix that file first: {errors[0].message}"
                )
        fixes = {}
        for other, own in self.occurrences(file, symbol, files):
            index = self.document(other).index
            assert index is not None
            edits = index.rename_edits(own, name).items()
            fixes[other] = Fix("rename", tuple(Edit(*each) for each in edits))
        # Try the edits on a copy of the workspace. `apply_fixes` returns the new text and a count.
        texts = {
            other: apply_fixes(self.document(other).source.text, [fix])[0]
            for other, fix in fixes.items()
        }
        renamed = Workspace(lambda path: texts.get(path) or self._read(path))
        # Refuse a rename that adds an error. Check every importer, even one that contains neither name: it may import
        # two types that now have the same name.
        for other in dict.fromkeys([home, *self._candidates(file, symbol, files, part="")]):
            errors = _errors(renamed.check(other))
            if errors and len(errors) > len(_errors(self.document(other))):
                raise UsageError(errors[0].message + (f" in {other.name}" if other != file else ""))
        return fixes


def home_of(file: Path, symbol: Symbol) -> Path:
    """Return the file that declares a symbol which ``file`` uses."""
    return (file.parent / symbol.path).resolve() if symbol.path else file


def _errors(document: Document) -> list[Diagnostic]:
    return [each for each in document.read.diagnostics.all() if each.severity == "error"]
