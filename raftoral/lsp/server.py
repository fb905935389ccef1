"""A Language Server Protocol server for `.rwf` files, over stdio. `raftoral.lang.editor` does the analysis.

This is the only module that imports pygls. A document is reparsed on every change, which takes a few
milliseconds. While it has syntax errors, completions come from the last version that parsed, and navigation uses a
copy of the text in which error recovery has repaired those errors.

The analysis counts in offsets, and the protocol in lines and columns from 0. `_OpenDocument` converts between them.
"""

from __future__ import annotations

import difflib
import re
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote, urlparse

from lsprotocol import types as lsp
from pygls.exceptions import JsonRpcInvalidParams
from pygls.lsp.server import LanguageServer
from pygls.uris import to_fs_path

from raftoral.errors import UsageError
from raftoral.lang.diagnostics import Diagnostics, Fix
from raftoral.lang.editor.semantic_tokens import KINDS, MODIFIERS, classify_tokens
from raftoral.lang.editor.signature_help import signatures
from raftoral.lang.editor.workspace import Workspace, home_of
from raftoral.lang.format import format_source
from raftoral.lang.symbols import outline
from raftoral.registry.files import import_loader
from raftoral.registry.local_calls import call_diagnostics, project_units
from raftoral.registry.targets import rwf_files

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftoral.lang.diagnostics import Diagnostic
    from raftoral.lang.editor.completion import Document
    from raftoral.lang.source import Span
    from raftoral.lang.symbols import Symbol

_LINE: Final = re.compile(r"[^\r\n]*(?:\r\n|\r|\n)|[^\r\n]+")
"""Matches a line with its terminator, as the protocol defines lines."""

_KINDS: Final = {
    "keyword": lsp.CompletionItemKind.Keyword,
    "activity": lsp.CompletionItemKind.Method,
    "function": lsp.CompletionItemKind.Function,
    "field": lsp.CompletionItemKind.Field,
    "case": lsp.CompletionItemKind.EnumMember,
    "constant": lsp.CompletionItemKind.Constant,
    "signal": lsp.CompletionItemKind.Event,
}
_SYMBOLS: Final = {
    "activity": lsp.SymbolKind.Interface,
    "constant": lsp.SymbolKind.Constant,
    "enum": lsp.SymbolKind.Enum,
    "error": lsp.SymbolKind.Struct,
    "file": lsp.SymbolKind.Module,
    "function": lsp.SymbolKind.Function,
    "policy": lsp.SymbolKind.Constant,
    "record": lsp.SymbolKind.Struct,
    "workflow": lsp.SymbolKind.Class,
}


class _OpenDocument:
    """A document that is open in the editor: its current version, and the last version that parsed.

    ``units`` returns the length of a string in the encoding that the editor uses for columns.
    """

    def __init__(self, document: Document, units: Callable[[str], int]) -> None:
        self.units = units
        # The editor's text. The documents hold it with normalized line endings and without trailing whitespace.
        self.raw = ""
        self.current = self.last_parsed = document

    def change(self, document: Document, text: str) -> None:
        """Replace the document. ``text`` is as the editor has it."""
        self.raw, self.current = text, document
        if self.current.index is not None:
            self.last_parsed = self.current

    def offset(self, position: lsp.Position) -> int:
        """Convert a protocol position to an offset, clamped to the end of its line."""
        source = self.current.source
        line = min(position.line, len(source.starts) - 1)
        text = source.line(line + 1)
        units = position.character
        for column, character in enumerate(text):
            if units <= 0:
                return source.starts[line] + column
            units -= self.units(character)
        return source.starts[line] + len(text)

    def position(self, offset: int) -> lsp.Position:
        """Convert an offset to a protocol position."""
        source = self.current.source
        line, column = source.place(min(offset, len(source.text)))
        before = source.line(line)[: column - 1]
        return lsp.Position(line - 1, self.units(before))

    def range(self, span: Span) -> lsp.Range:
        """Convert a span to a protocol range."""
        return lsp.Range(self.position(span.start), self.position(span.end))

    def tokens(self) -> list[int]:
        """Return the semantic tokens in the protocol's encoding, which has five integers for each.

        They are the lines since the previous token, the column (relative to that token if it is in the same line), the
        length, the index of the kind, and a bit for each modifier.
        """
        text = self.current.source.text
        encoded: list[int] = []
        column = previous_column = previous_end = 0
        for token in classify_tokens(text, self.current.index) if self.current.readable else ():
            between = text[previous_end : token.start]
            lines = between.count("\n")
            column = (0 if lines else column) + self.units(between[between.rfind("\n") + 1 :])
            bits = sum(1 << MODIFIERS.index(mark) for mark in token.marks)
            length = self.units(text[token.start : token.end])
            encoded += [
                lines,
                column if lines else column - previous_column,
                length,
                KINDS.index(token.kind),
                bits,
            ]
            previous_column, previous_end = column, token.end
            column += length
        return encoded

    def edits(self, fix: Fix) -> list[lsp.TextEdit]:
        """Convert a fix to protocol edits."""
        return [lsp.TextEdit(self.range(edit.span), edit.text) for edit in fix.edits]


def _path(uri: str) -> Path:
    return Path(to_fs_path(uri) or unquote(urlparse(uri).path)).resolve()


class Server(LanguageServer):
    """The language server and its open documents."""

    def __init__(self, version: str) -> None:
        # Ask for the full text on each change. pygls would apply an incremental change with `str.splitlines`, which
        # ends a line at U+2028 too, and so counts lines differently from the editor.
        super().__init__("raftoral", version, lsp.TextDocumentSyncKind.Full)
        self.open: dict[str, _OpenDocument] = {}
        self.uris: dict[Path, str] = {}
        """The editor's name for each open file."""

    def snapshot(self) -> Workspace:
        """Return the files as they are now. An open one has the editor's text, saved or not."""

        def read(file: Path) -> str | None:
            if file in self.uris:
                return self.workspace.get_text_document(self.uris[file]).source
            source = import_loader(file)(file.name)
            return None if source is None else source.text

        return Workspace(cache(read))

    def files(self) -> dict[Path, str]:
        """Return the URI of each `.rwf` file of the workspace. Without one, the folders of the open files count."""
        uris = [*self.workspace.folders] or filter(None, [self.workspace.root_uri])
        roots = [Path(path) for uri in uris if (path := to_fs_path(uri))]
        found = [file for root in roots for file in rwf_files(root)]
        for folder in {file.parent for file in self.uris}:
            if not any(folder.is_relative_to(root.resolve()) for root in roots):
                found += folder.glob("*.rwf")
        return {file.resolve(): file.as_uri() for file in found} | self.uris

    def view(self, workspace: Workspace, file: Path) -> _OpenDocument:
        """Return any file as a document that converts positions."""
        return _OpenDocument(
            workspace.document(file), self.workspace.position_codec.client_num_units
        )

    def repaired_at(self, params: Any) -> tuple[Workspace, Path, int | None]:
        """Return a snapshot in which the syntax errors of a request's file are repaired, that file, and the offset.

        The offset is None in a line that the repair has changed, since the editor's columns do not apply there.
        """
        file = _path(params.text_document.uri)
        workspace = self.snapshot().repaired(file)
        if params.position.line + 1 in workspace.broken_lines:
            return workspace, file, None
        return workspace, file, self.view(workspace, file).offset(params.position)

    def symbol_at(self, params: Any) -> tuple[Workspace, Path, Symbol | None]:
        """Return a snapshot, and the file and the symbol that a request refers to."""
        workspace, file, offset = self.repaired_at(params)
        index = workspace.document(file).index
        return workspace, file, index.at(offset) if index and offset is not None else None

    def refresh(self, uri: str) -> None:
        """Check a document that was opened, changed or closed, and the open ones that import it."""
        workspace, changed = self.snapshot(), _path(uri)
        # The changed file comes first.
        for file, other in sorted(self.uris.items(), key=lambda each: each[0] != changed):
            if file == changed or workspace.depends_on(file, changed):
                self._publish(workspace, file, other)

    def _publish(self, workspace: Workspace, file: Path, uri: str) -> None:
        """Check an open file, and send its diagnostics to the editor."""
        document = self.workspace.get_text_document(uri)
        text = self.open.setdefault(uri, self.view(workspace, file))
        text.change(workspace.document(file), document.source)
        read = text.current.read
        # Also warn if the file's declaration of another workflow differs from that workflow. The application's Python
        # is never imported here, so only the workflows in its other `.rwf` files are known.
        units_named = cache(partial(project_units, folder=file.parent, load=workspace.text))
        of_calls = read.allows.filter(call_diagnostics(read, units_named))
        diagnostics = [
            _to_lsp_diagnostic(diagnostic, text, uri)
            for diagnostic in (*read.diagnostics.all(), *of_calls)
        ]
        self.text_document_publish_diagnostics(
            lsp.PublishDiagnosticsParams(uri, diagnostics, document.version)
        )

    def at(self, params: Any) -> tuple[_OpenDocument, int]:
        """Return the document and the offset that a request refers to."""
        text = self.open[params.text_document.uri]
        return text, text.offset(params.position)


def _to_lsp_diagnostic(diagnostic: Diagnostic, text: _OpenDocument, uri: str) -> lsp.Diagnostic:
    lines = [diagnostic.message, *([diagnostic.label] if diagnostic.label else [])]
    lines += [
        *(f"help: {more}" for more in diagnostic.help),
        *(f"note: {more}" for more in diagnostic.notes),
    ]
    lines += [f"help: {fix.title}" for fix in diagnostic.fixes if fix.title != diagnostic.label]
    severity = lsp.DiagnosticSeverity
    # These codes report unused names and unreachable statements, which editors fade out.
    unused = diagnostic.code in ("RWF0501", "RWF0502", "RWF0506", "RWF0232")
    return lsp.Diagnostic(
        text.range(diagnostic.span),
        "\n".join(lines),
        severity.Error if diagnostic.severity == "error" else severity.Warning,
        diagnostic.code,
        source="raftoral",
        tags=[lsp.DiagnosticTag.Unnecessary] if unused else None,
        related_information=[
            lsp.DiagnosticRelatedInformation(
                lsp.Location(uri, text.range(label.span)), label.text or "see here"
            )
            for label in diagnostic.labels
        ],
    )


def make(version: str) -> Server:
    """Return a server with all features registered."""
    server = Server(version)
    _register_sync(server)
    _register_navigation(server)
    _register_decorations(server)
    _register_edits(server)
    return server


def _register_sync(server: Server) -> None:
    """Register the handlers for opening, changing and closing a document."""

    @server.feature(lsp.TEXT_DOCUMENT_DID_OPEN)
    def opened(params: lsp.DidOpenTextDocumentParams) -> None:
        server.uris[_path(params.text_document.uri)] = params.text_document.uri
        server.refresh(params.text_document.uri)

    @server.feature(lsp.TEXT_DOCUMENT_DID_CHANGE)
    def changed(params: lsp.DidChangeTextDocumentParams) -> None:
        server.uris[_path(params.text_document.uri)] = params.text_document.uri
        server.refresh(params.text_document.uri)

    @server.feature(lsp.TEXT_DOCUMENT_DID_CLOSE)
    def closed(params: lsp.DidCloseTextDocumentParams) -> None:
        uri = params.text_document.uri
        server.open.pop(uri, None)
        server.text_document_publish_diagnostics(lsp.PublishDiagnosticsParams(uri, []))
        if server.uris.get(_path(uri)) == uri:
            del server.uris[_path(uri)]
        server.refresh(uri)


def _register_navigation(server: Server) -> None:
    @server.feature(lsp.TEXT_DOCUMENT_HOVER)
    def hover(params: lsp.HoverParams) -> lsp.Hover | None:
        workspace, file, offset = server.repaired_at(params)
        text = server.view(workspace, file)
        found = None if offset is None else text.current.hover(offset)
        if found is None:
            return None
        markdown, span = found
        return lsp.Hover(lsp.MarkupContent(lsp.MarkupKind.Markdown, markdown), text.range(span))

    @server.feature(
        lsp.TEXT_DOCUMENT_COMPLETION, lsp.CompletionOptions(trigger_characters=[".", " "])
    )
    def completion(params: lsp.CompletionParams) -> list[lsp.CompletionItem]:
        text, offset = server.at(params)
        return [
            lsp.CompletionItem(
                one.text,
                kind=_KINDS.get(one.kind, lsp.CompletionItemKind.Variable),
                detail=one.about or None,
            )
            for one in text.current.completions(offset, text.last_parsed)
        ]

    @server.feature(
        lsp.TEXT_DOCUMENT_SIGNATURE_HELP, lsp.SignatureHelpOptions(trigger_characters=["(", ","])
    )
    def signature(params: lsp.SignatureHelpParams) -> lsp.SignatureHelp | None:
        text, offset = server.at(params)
        readable = text.current.readable
        candidates = (
            signatures(text.current.source.text, offset, text.last_parsed) if readable else []
        )
        shown = [
            lsp.SignatureInformation(
                candidate.label,
                documentation=candidate.about or None,
                parameters=[lsp.ParameterInformation(each) for each in candidate.parameters],
                active_parameter=candidate.active,
            )
            for candidate in candidates
        ]
        if not candidates:
            return None
        return lsp.SignatureHelp(shown, active_signature=0, active_parameter=candidates[0].active)

    @server.feature(lsp.TEXT_DOCUMENT_DEFINITION)
    def definition(params: lsp.DefinitionParams) -> lsp.Location | None:
        workspace, file, symbol = server.symbol_at(params)
        if symbol is None:
            return None
        home = home_of(file, symbol)
        return lsp.Location(
            server.uris.get(home) or home.as_uri(), server.view(workspace, home).range(symbol.span)
        )

    @server.feature(lsp.TEXT_DOCUMENT_REFERENCES)
    def references(params: lsp.ReferenceParams) -> list[lsp.Location]:
        (workspace, file, symbol), files = server.symbol_at(params), server.files()
        return [
            lsp.Location(
                files.get(other) or other.as_uri(), server.view(workspace, other).range(use)
            )
            for other, own in (workspace.occurrences(file, symbol, files) if symbol else ())
            for use in sorted(set(own.uses))
            # An imported symbol has a ``path``. Its declaration is in another file, so none of its uses here is that.
            if params.context.include_declaration or own.path or use != own.span
        ]

    @server.feature(lsp.TEXT_DOCUMENT_DOCUMENT_SYMBOL)
    def symbols(params: lsp.DocumentSymbolParams) -> list[lsp.DocumentSymbol]:
        text = server.open[params.text_document.uri]
        file = text.current.read.file
        return [
            lsp.DocumentSymbol(name, _SYMBOLS[kind], text.range(whole), text.range(name_span))
            for kind, name, name_span, whole in (outline(file) if file else ())
        ]


def _register_decorations(server: Server) -> None:
    """Register the handlers for inlay hints and semantic tokens."""

    @server.feature(lsp.TEXT_DOCUMENT_INLAY_HINT)
    def hints(params: lsp.InlayHintParams) -> list[lsp.InlayHint]:
        text = server.open[params.text_document.uri]
        found = (
            lsp.InlayHint(text.position(at), label, lsp.InlayHintKind.Type)
            for at, label in text.current.hints()
        )
        return [
            each
            for each in found
            if params.range.start.line <= each.position.line <= params.range.end.line
        ]

    @server.feature(
        lsp.TEXT_DOCUMENT_SEMANTIC_TOKENS_FULL, lsp.SemanticTokensLegend([*KINDS], [*MODIFIERS])
    )
    def tokens(params: lsp.SemanticTokensParams) -> lsp.SemanticTokens:
        return lsp.SemanticTokens(server.open[params.text_document.uri].tokens())


def _register_edits(server: Server) -> None:
    @server.feature(lsp.TEXT_DOCUMENT_RENAME)
    def rename(params: lsp.RenameParams) -> lsp.WorkspaceEdit | None:
        (workspace, file, symbol), files = server.symbol_at(params), server.files()
        if symbol is None:
            return None
        try:
            fixes = workspace.rename(file, symbol, params.new_name, files)
        except UsageError as error:
            raise JsonRpcInvalidParams(f"cannot rename to `{params.new_name}`: {error}") from None
        return lsp.WorkspaceEdit(
            {
                files[other]: server.view(workspace, other).edits(fix)
                for other, fix in fixes.items()
                if fix.edits
            }
        )

    @server.feature(lsp.TEXT_DOCUMENT_FORMATTING)
    def formatting(params: lsp.DocumentFormattingParams) -> list[lsp.TextEdit]:
        return _format_edits(server.open[params.text_document.uri])

    @server.feature(lsp.TEXT_DOCUMENT_RANGE_FORMATTING)
    def range_formatting(params: lsp.DocumentRangeFormattingParams) -> list[lsp.TextEdit]:
        first, last = params.range.start.line, params.range.end.line
        edits = _format_edits(server.open[params.text_document.uri])
        return [e for e in edits if e.range.start.line <= last and e.range.end.line >= first]

    @server.feature(
        lsp.TEXT_DOCUMENT_CODE_ACTION,
        lsp.CodeActionOptions(code_action_kinds=[lsp.CodeActionKind.QuickFix]),
    )
    def actions(params: lsp.CodeActionParams) -> list[lsp.CodeAction]:
        uri = params.text_document.uri
        text = server.open[uri]
        start, end = text.offset(params.range.start), text.offset(params.range.end)
        return [
            lsp.CodeAction(
                fix.title,
                kind=lsp.CodeActionKind.QuickFix,
                diagnostics=[_to_lsp_diagnostic(diagnostic, text, uri)],
                is_preferred=fix.safe,
                edit=lsp.WorkspaceEdit({uri: text.edits(fix)}),
            )
            for diagnostic in text.current.read.diagnostics.all()
            if diagnostic.span.start <= end and start <= diagnostic.span.end
            for fix in diagnostic.fixes
        ]


def _format_edits(text: _OpenDocument) -> list[lsp.TextEdit]:
    """Return the line edits that format the document, or none if it does not parse."""
    new = format_source(text.current.source, Diagnostics())
    # The formatter's parser accepts a few syntax errors (RWF0001) that the compiler's finds, such as an interpolated
    # string in a pattern.
    if new is None or any(
        diagnostic.code == "RWF0001" for diagnostic in text.current.read.diagnostics.all()
    ):
        return []
    before, after = _LINE.findall(text.raw), _LINE.findall(new)

    def start_of(line: int) -> lsp.Position:
        # There is no line after a last line that lacks its terminator, so use the end of that line.
        if line == len(before) and before and not before[-1].endswith(("\r", "\n")):
            return lsp.Position(line - 1, text.units(before[-1]))
        return lsp.Position(line, 0)

    return [
        lsp.TextEdit(lsp.Range(start_of(start), start_of(end)), "".join(after[new_start:new_end]))
        for _, start, end, new_start, new_end in _changes(before, after)
    ]


def _changes(before: Sequence[str], after: Sequence[str]) -> list[tuple[str, int, int, int, int]]:
    """Return the `difflib` opcodes of the lines that differ."""
    matcher = difflib.SequenceMatcher(None, before, after, autojunk=False)
    return [change for change in matcher.get_opcodes() if change[0] != "equal"]
