"""Format test results as TAP or JUnit XML, and format coverage summaries.

A `FileResult` has the ``cases`` (tests) of one file, or else the text of its compile ``errors``. Its ``covered`` has
the coverage of each workflow. `sanitize` makes control characters harmless.
"""

from __future__ import annotations

from typing import TYPE_CHECKING
from xml.etree import ElementTree as Xml

from raftoral.lang.branches import describe_branch_briefly
from raftoral.lang.render import sanitize

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.cli.develop.testing import CaseResult, FileResult
    from raftoral.testing import Covered


def format_tap(files: Sequence[FileResult]) -> str:
    """Format the results in the Test Anything Protocol, version 14. A file with errors counts as one failure.

    Source: https://testanything.org/tap-version-14-specification.html
    """
    lines = ["TAP version 14", f"1..{sum(len(file.cases) or bool(file.errors) for file in files)}"]
    number = 0
    for file in files:
        if not file.cases and not file.errors:
            lines.append(f"# {file.path}: no tests")
        for title, failure in _outcomes(file):
            number += 1
            state = "not ok" if failure else "ok"
            lines.append(f"{state} {number} - {_escape_tap(f'{file.path}: {title}')}")
            lines += [f"# {line}".rstrip() for line in failure.splitlines()]
        lines += [f"# {file.path}: {coverage_line(each)}" for each in file.covered]
    return "".join(f"{sanitize(line)}\n" for line in lines)


def _escape_tap(title: str) -> str:
    """Escape a title so that TAP does not read a directive in it."""
    return title.replace("\\", "\\\\").replace("#", "\\#")


def format_junit(files: Sequence[FileResult]) -> str:
    """Format the results as JUnit XML. A file with errors counts as one error."""
    cases = [each for file in files for each in file.cases]
    broken = sum(1 for file in files if file.errors)
    root = _element(
        None,
        "testsuites",
        tests=len(cases) + broken,
        failed=sum(bool(t.failures) for t in cases),
        broken=broken,
    )
    for file in files:
        failed = sum(bool(each.failures) for each in file.cases)
        count = len(file.cases) or int(bool(file.errors))
        suite = _element(root, "testsuite", count, failed, int(bool(file.errors)))
        suite.set("name", sanitize(file.path))
        for title, failure in _outcomes(file):
            case = Xml.SubElement(suite, "testcase", classname=sanitize(file.path))
            case.set("name", sanitize(title))
            if failure:
                kind = "error" if file.errors else "failure"
                text = "\n".join(map(sanitize, failure.splitlines()))
                Xml.SubElement(case, kind, message=text.split("\n")[0]).text = text
        if file.covered:
            Xml.SubElement(suite, "system-out").text = "\n".join(map(coverage_line, file.covered))
    Xml.indent(root)
    return Xml.tostring(root, encoding="unicode", xml_declaration=True)


def _element(
    parent: Xml.Element | None, name: str, tests: int, failed: int, broken: int
) -> Xml.Element:
    """Create a ``testsuites`` or ``testsuite`` element with its counts."""
    counts = {"tests": str(tests), "failures": str(failed), "errors": str(broken)}
    return Xml.Element(name, counts) if parent is None else Xml.SubElement(parent, name, counts)


def _outcomes(file: FileResult) -> Iterator[tuple[str, str]]:
    """Yield (title, failure message) for each test. The message is empty if the test passed."""
    if file.errors:
        yield "the file has errors", file.errors
    for case in file.cases:
        yield case.title, _failure_message(case)


def _failure_message(case: CaseResult) -> str:
    return "\n".join(f"{place}\n{actual}" for place, actual in case.failures)


def coverage_line(covered: Covered) -> str:
    """Summarize a workflow's coverage in one line, with the line numbers that no test reached."""
    summary = f"{covered.name} version {covered.version}: {covered.reached} of {covered.statements} statements reached"
    if covered.missed:
        summary += f", not {_lines_of(_format_ranges(covered.missed), len(covered.missed))}"
    if covered.branches:
        summary += f"; {covered.taken} of {covered.branches} branches taken"
    if covered.skipped:
        # `skipped` has the line and the kind of each branch that no test has taken.
        places = ", ".join(
            f"{line} ({describe_branch_briefly(word)})" for line, word in covered.skipped
        )
        summary += f", not {_lines_of(places, len(covered.skipped))}"
    return summary


def _lines_of(numbers: str, count: int) -> str:
    return f"{'line' if count == 1 else 'lines'} {numbers}"


def _format_ranges(lines: Sequence[int]) -> str:
    """Format sorted numbers as ranges, such as `3, 5-7`."""
    # Each range is [line] or [first, last].
    ranges: list[list[int]] = []
    for line in lines:
        if ranges and line == ranges[-1][-1] + 1:
            ranges[-1] = [ranges[-1][0], line]
        else:
            ranges.append([line])
    return ", ".join("-".join(map(str, one)) for one in ranges)
