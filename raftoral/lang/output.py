"""Machine-readable output of diagnostics: a list of findings, or SARIF 2.1.0.

SARIF is the format that code hosts and editors read; only the parts that they need are written. Any tool that
produces `Diagnostic` objects can use this module, whatever the source language.
"""

from __future__ import annotations

from pathlib import PurePath
from typing import TYPE_CHECKING, Any, Final, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from raftoral.lang.diagnostics import Diagnostic
    from raftoral.lang.source import Source, Span

SARIF_VERSION: Final = "2.1.0"


class Report(Protocol):
    """The diagnostics of one file."""

    @property
    def source(self) -> Source:
        """The file that was checked."""

    @property
    def diagnostics(self) -> tuple[Diagnostic, ...]:
        """Its diagnostics, in source order."""


class Page(Protocol):
    """The documentation of a diagnostic code."""

    @property
    def title(self) -> str:
        """A short description."""

    @property
    def why(self) -> str:
        """The explanation of the rule."""

    @property
    def wrong(self) -> str:
        """An example that triggers the diagnostic."""

    @property
    def right(self) -> str:
        """The corrected example."""


def findings(reports: Iterable[Report]) -> list[dict[str, Any]]:
    """Return a dict for each diagnostic: code, severity, message, file, location, help, notes and fixes.

    Lines and columns start at 1. ``end_line`` and ``end_column`` are exclusive.
    """
    return [
        {
            "code": diagnostic.code,
            "severity": diagnostic.severity,
            "message": diagnostic.message,
            "file": report.source.path,
            **span_position(diagnostic.span, report.source),
            "label": diagnostic.label,
            "labels": [
                {"text": m.text, **span_position(m.span, report.source)} for m in diagnostic.labels
            ],
            "help": list(diagnostic.help),
            "notes": list(diagnostic.notes),
            "fixes": [
                {
                    "title": fix.title,
                    "safe": fix.safe,
                    "edits": [
                        {"text": edit.text, **span_position(edit.span, report.source)}
                        for edit in fix.edits
                    ],
                }
                for fix in diagnostic.fixes
            ],
        }
        for report in reports
        for diagnostic in report.diagnostics
    ]


def span_position(span: Span, source: Source) -> dict[str, int]:
    """Return the lines and columns at which a span starts and ends."""
    line, column = source.place(span.start)
    end_line, end_column = source.place(span.end)
    return {"line": line, "column": column, "end_line": end_line, "end_column": end_column}


def sarif(
    reports: Iterable[Report], pages: Mapping[str, Page], tool: str, version: str
) -> dict[str, Any]:
    """Return a SARIF log with a single run of ``tool``. ``version`` is the library's version."""
    reports = list(reports)
    used = sorted({diagnostic.code for report in reports for diagnostic in report.diagnostics})
    rules = [
        {
            "id": code,
            "shortDescription": {"text": pages[code].title},
            "fullDescription": {"text": pages[code].why},
            "help": {"text": f"wrong:\n{pages[code].wrong}\n\nright:\n{pages[code].right}"},
        }
        for code in used
    ]
    results = [
        _result(diagnostic, report.source, used)
        for report in reports
        for diagnostic in report.diagnostics
    ]
    driver = {"name": tool, "version": version, "rules": rules}
    return {
        "$schema": "https://json.schemastore.org/sarif-2.1.0.json",
        "version": SARIF_VERSION,
        "runs": [
            {"tool": {"driver": driver}, "columnKind": "unicodeCodePoints", "results": results}
        ],
    }


def _result(diagnostic: Diagnostic, source: Source, used: list[str]) -> dict[str, Any]:
    """Return the SARIF result for a diagnostic. ``used`` lists the codes in the order of the log's rules."""
    result: dict[str, Any] = {
        "ruleId": diagnostic.code,
        "ruleIndex": used.index(diagnostic.code),
        "level": diagnostic.severity,
        "message": {
            "text": " ".join([f"{diagnostic.message}.", *diagnostic.help, *diagnostic.notes])
        },
        "locations": [_location(diagnostic.span, source)],
    }
    if diagnostic.labels:
        result["relatedLocations"] = [
            {**_location(label.span, source), "message": {"text": label.text}}
            for label in diagnostic.labels
        ]
    if diagnostic.fixes:
        result["fixes"] = [
            {
                "description": {"text": fix.title},
                "artifactChanges": [
                    {
                        "artifactLocation": {"uri": _uri(source)},
                        "replacements": [
                            {
                                "deletedRegion": _region(edit.span, source),
                                "insertedContent": {"text": edit.text},
                            }
                            for edit in fix.edits
                        ],
                    }
                ],
            }
            for fix in diagnostic.fixes
        ]
    return result


def _location(span: Span, source: Source) -> dict[str, Any]:
    artifact = {"uri": _uri(source)}
    return {"physicalLocation": {"artifactLocation": artifact, "region": _region(span, source)}}


def _region(span: Span, source: Source) -> dict[str, int]:
    position = span_position(span, source)
    return {
        "startLine": position["line"],
        "startColumn": position["column"],
        "endLine": position["end_line"],
        "endColumn": position["end_column"],
    }


def _uri(source: Source) -> str:
    path = PurePath(source.path)
    return path.as_uri() if path.is_absolute() else path.as_posix()
