"""Serves the page's requests with the installed compiler, test runner and debugger.

Requests and responses are JSON. The test runner and the debugger are imported on first use, so that the first
diagnostics need not wait for them.
"""

from __future__ import annotations

import json
import shutil
from base64 import b64encode
from functools import lru_cache
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import RaftoralError
from raftoral.lang import ast
from raftoral.lang.editor.completion import Document
from raftoral.lang.editor.semantic_tokens import classify_tokens
from raftoral.lang.graph.flow import flow_of, heading
from raftoral.lang.graph.svg import Canvas, paint_diagram
from raftoral.registry.files import import_loader
from raftoral.system.assets import asset

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.lang.diagnostics import Diagnostic
    from raftoral.lang.source import Source
    from raftoral_repl.session import Session

FILE: Final = Path("main.rwf")
"""The editor's text is saved only under this name, so it is never run as Python."""
BOM: Final = "\ufeff"
EVENTS_AROUND: Final = 100
"""How many events are shown before and after the current one."""


def start() -> Playground:
    """Return the object that serves the page."""
    return Playground()


def examples() -> dict[str, str]:
    """Return the source of each shipped example by its path."""
    folder = Path(str(asset("workflows")))
    return {
        file.relative_to(folder).as_posix(): file.read_text(encoding="utf-8")
        for file in sorted(folder.rglob("*.rwf"))
    }


class Playground:
    """The state of one page. Its files are in the working folder, beside the examples that they may import."""

    def __init__(self) -> None:
        self._session: Session | None = None
        for file in Path(str(asset("workflows"))).glob("*.rwf"):
            shutil.copyfile(file, file.name)

    def handle(self, request: str) -> str:
        """Save the source of a request, and execute its action."""
        action, source, *arguments = json.loads(request)
        FILE.write_text(source, encoding="utf-8", errors="replace")
        actions = {
            "check": check,
            "test": run_tests,
            "open": self._open,
            "reload": self._reload,
            "command": self._execute,
        }
        return json.dumps(actions[action](*arguments))

    def _start_session(self) -> Session:
        from raftoral_repl.opening import Cluster, Sources
        from raftoral_repl.session import Session

        self._session = Session(Sources(Cluster("")))
        return self._session

    def _open(self) -> dict[str, Any]:
        self._start_session()
        opened = self._execute(f"open {FILE}")
        if self._session.opened is None:
            return opened
        at_start = self._execute("goto start")
        return at_start | {"lines": [opened["lines"][0], *at_start["lines"]]}

    def _reload(self) -> dict[str, Any]:
        """Keep the run and the position, unless the file no longer has the run's workflow or test."""
        was_test = self._session and self._session.opened and self._session.run.test
        response, session = self._execute("reload"), self._session
        draft = session.sources.draft
        has_workflow = session.opened and draft and draft.has_workflow(session.run.view.name)
        if has_workflow and (session.run.test or not was_test):
            return response
        return self._open()

    def _execute(self, command: str) -> dict[str, Any]:
        from raftoral_repl.commands import execute
        from raftoral_repl.drafts import Draft

        if self._session is None:
            # The user has pressed Stop, so no test is opened: it might be the one that never ended.
            sources = self._start_session().sources
            sources.draft = Draft(str(FILE), sources.modules)
        session, lines = self._session, []
        try:
            lines.extend(execute(session, command))
        except RaftoralError as error:
            lines.append((f"error: {error}", "error"))
        except EOFError:
            lines.append(("close the tab to quit", "note"))
        written, session.written_files = session.written_files, []
        others = (Path(each) for each in written if Path(each).resolve() != FILE.resolve())
        return {
            # The user cannot reach the files in the tab's memory.
            "downloads": [(each.name, b64encode(each.read_bytes()).decode()) for each in others],
            "lines": lines,
            "prompt": session.prompt,
            "position": _position(session) if session.opened else None,
            "source": FILE.read_text(encoding="utf-8"),  # `record-test` can change it.
        }


def check() -> dict[str, Any]:
    """Return the file's colours, diagnostics and diagrams."""
    raw = FILE.read_text(encoding="utf-8")
    document = Document(FILE.name, raw.removeprefix(BOM), import_loader(FILE))
    text, tree = document.source.text, document.read.file
    offsets = _editor_offsets(raw, text)
    tokens = classify_tokens(text, document.index) if document.readable else []
    return {
        "tokens": [(offsets[t.start], offsets[t.end], [t.kind, *t.marks]) for t in tokens],
        "diagnostics": [_diagnostic(each, offsets) for each in document.read.diagnostics.all()],
        "diagrams": None if tree is None else _diagrams(tree, document.source),
    }


def _editor_offsets(raw: str, clean: str) -> list[int]:
    """Map each offset of the compiler's text to the editor's, which keeps trailing spaces and counts UTF-16 units."""
    offsets, start = [], int(raw.startswith(BOM))
    for line, kept in zip(raw.removeprefix(BOM).split("\n"), clean.split("\n"), strict=False):
        columns = [*accumulate((2 if ord(each) > 0xFFFF else 1 for each in line), initial=start)]
        offsets += columns[: len(kept) + 1]
        start = columns[-1] + 1
    return offsets


def _diagnostic(diagnostic: Diagnostic, offsets: list[int]) -> dict[str, Any]:
    advice = [*diagnostic.help, *diagnostic.notes, *(fix.title for fix in diagnostic.fixes)]
    lines = dict.fromkeys([diagnostic.message, diagnostic.label, *advice])
    return {
        "from": offsets[min(diagnostic.span.start, len(offsets) - 1)],
        "to": offsets[min(diagnostic.span.end, len(offsets) - 1)],
        "severity": diagnostic.severity,
        "source": diagnostic.code,
        "message": "\n".join(filter(None, lines)),
    }


def _diagrams(tree: ast.File, source: Source) -> dict[str, Any]:
    """Draw each workflow. Pictures for a page have no style sheet, so an empty picture supplies it."""
    try:
        pictures = [
            paint_diagram(Canvas(for_page=True), flow_of(each, source), *heading(each, source))
            for each in tree.items
            if isinstance(each, ast.WorkflowDef) and each.block
        ]
    except RaftoralError as error:
        return {"pictures": [], "note": str(error)}
    note = "" if pictures else "This file has no workflow."
    return {"pictures": [*pictures, Canvas().svg(0, 0, "")], "note": note}


def run_tests() -> list[dict[str, Any]] | None:
    """Return the result of each test, or None if the file has errors."""
    from raftoral.lang.compile import Source, compile_source
    from raftoral.testing import run_trial

    compiled = compile_source(Source.from_bytes(FILE.name, FILE.read_bytes()), import_loader(FILE))
    if compiled.has_errors:
        return None
    results = []
    for trial in compiled.tests:
        failures = []
        for span, actual in run_trial(trial, compiled).wrong:
            line, _ = compiled.source.place(span.start)
            failures.append(f"line {line}: {compiled.source.line(line).strip()}\n{actual}")
        results.append({"title": trial.title, "failures": failures})
    return results


def _differs(lines: Sequence[str]) -> bool:
    """Return whether the editor has other lines. The compiler drops spaces at their ends."""
    texts = "\n".join(lines), FILE.read_text(encoding="utf-8").removeprefix(BOM)
    theirs, own = ([line.rstrip() for line in each.rstrip().split("\n")] for each in texts)
    return theirs != own


@lru_cache(8)
def _imported(name: str, text: str) -> dict[str, Any] | None:
    """Return the diagrams of an imported file, which are shown while the debugger is in it."""
    document = Document(name, text, import_loader(FILE))
    if (tree := document.read.file) is None:
        return None
    return _diagrams(tree, document.source) | {"file": name}


def _position(session: Session) -> dict[str, Any]:
    from raftoral_repl.output import format_event

    stop, history = session.trace.stops[session.focus], session.run.current
    event, count = session.stop.position, len(history.times)
    nearby = range(max(0, event - EVENTS_AROUND), min(count, event + EVENTS_AROUND))
    # A function is not drawn, so the diagram marks the nearest caller that is.
    stack = [session.trace.stops[each] for each in session.trace.stack(session.focus)] or [stop]
    file = stack[-1].file
    name, lines = Path(file).name, session.trace.code.lines(file)
    places = [f"{each.line}:{each.column}" for each in stack if each.file == file]
    is_imported = name != FILE.name and name.endswith(FILE.suffix)
    # While the source has an error, the debugger keeps the last code without one, whose lines may have moved.
    is_outdated = name == FILE.name and _differs(lines)
    return {
        "test": session.run.test and session.run.test.title,
        "isOutdated": is_outdated,
        "line": stop.line if Path(stop.file).name == FILE.name and not is_outdated else 0,
        "places": [] if is_outdated else places,
        "imported": _imported(name, "\n".join(lines)) if is_imported else None,
        "event": event,
        "eventCount": count,
        "events": [(number, format_event(history, number)) for number in nearby],
        "variables": [*stop.variables.items()],
    }
