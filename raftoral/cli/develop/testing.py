"""The `test` command: run the test blocks of `.rwf` files, optionally with injected crashes and faults.

`.rwf` is our workflow language, whose files can contain tests. Each test first runs once. If it passes, it can be
repeated: with a simulated crash after each event of its history, and with a *fault*, an injected error, in each attempt
of an activity.

A *trial* is a compiled test block. A `Verdict` is the result of running it once, and its ``wrong`` lists the failed
expectations.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftoral.advice.wording import plural
from raftoral.cli.shared.sources import expand_folders, read_sources

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.lang.check.test_blocks import CheckedTest
    from raftoral.lang.compile import Compiled
    from raftoral.lang.source import Source, Span
    from raftoral.testing import Coverage, Covered, Verdict


class Format(Enum):
    """The output format."""

    TEXT = "text"
    TAP = "tap"
    JUNIT = "junit"


class Crash(Enum):
    """The points at which crashes are injected."""

    EVERY = "every"


class Faults(Enum):
    """The activity attempts into which faults are injected."""

    EACH = "each"


@dataclass(frozen=True, slots=True)
class Injection:
    """Whether to repeat each test with crashes and with faults, and whether to record coverage."""

    crashes: bool
    faults: bool
    coverage: bool


@dataclass(frozen=True, slots=True)
class CaseResult:
    """The result of one test, including its repetitions.

    ``failures`` holds (location, observed behaviour) for each failed expectation. ``crashes`` and ``faults`` count
    the repetitions with an injected crash or fault.

    ``place`` is the source location of the test.
    """

    title: str
    place: str
    failures: tuple[tuple[str, str], ...]
    crashes: int = 0
    faults: int = 0
    debug: str = ""
    """The command that opens the test's history in the debugger."""


@dataclass(frozen=True, slots=True)
class FileResult:
    """The results of one file's tests, or its diagnostics (``errors``) if it does not compile."""

    path: str
    cases: tuple[CaseResult, ...]
    errors: str = ""
    covered: tuple[Covered, ...] = ()


def run_tests(
    paths: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[PATH]...",
            help="`.rwf` files, folders, or - for stdin. "
            "Default: the current folder, and what pyproject.toml names.",
        ),
    ] = None,
    crash: Annotated[
        Crash | None,
        typer.Option("--crash", help="Repeat each test with a crash after each event."),
    ] = None,
    faults: Annotated[
        Faults | None,
        typer.Option(
            "--faults", help="Repeat each test with each possible failure of each attempt."
        ),
    ] = None,
    coverage: Annotated[
        bool,
        typer.Option(
            "--coverage", help="Show which lines and branches of workflows no test reaches."
        ),
    ] = False,
    output: Annotated[Format, typer.Option("--format", help="The output format.")] = Format.TEXT,
) -> None:
    """Run the tests of `.rwf` files, on a simulated clock.

    Only mocks are called, and no node is needed. With --crash every, each run with an injected crash must have
    the same history and duration as the run without it. With --faults each, each activity attempt fails once with
    each declared error and once with Unavailable; the run must finish, and may fail only with a declared or
    built-in error. --coverage lists the statements and branches that no run reaches (the branches of if, match,
    loops, catch, parallel, race, await with else, and require). Exit code 0: all tests pass; 1: a test fails, or
    a file has errors.
    """
    injection = Injection(crashes=crash is not None, faults=faults is not None, coverage=coverage)
    results = (_test_file(source, injection) for source in read_sources(paths or _default_paths()))
    match output:
        case Format.TEXT:
            files = _print_text(results)
        case Format.TAP:
            from raftoral.cli.develop.test_reports import format_tap

            files = list(results)
            print(format_tap(files), end="")
        case Format.JUNIT:
            from raftoral.cli.develop.test_reports import format_junit

            files = list(results)
            print(format_junit(files))
    failed = any(file.errors or any(each.failures for each in file.cases) for file in files)
    raise typer.Exit(1 if failed else 0)


def _default_paths() -> list[str]:
    """Return the `.rwf` files of the current folder and of ``[tool.raftoral]``."""
    from raftoral.registry.pyproject import find_application
    from raftoral.registry.targets import rwf_files

    application = find_application()
    if application is None:
        return ["."]
    nearby = (file for file in rwf_files(Path()) if "site-packages" not in file.parts)
    named = map(Path, expand_folders(application.workflows))
    # A file that is both named and nearby is tested once.
    files = {file.resolve(): str(file) for file in (*named, *nearby)}
    if not files:
        print("the project has no .rwf file; run `pytest` for Python workflows", file=sys.stderr)
    return [*files.values()]


# ------------------------------------------------------------------ running
def failure_messages(compiled: Compiled) -> Iterator[str]:
    """Run the tests of a compiled file once, and those of its imported functions. Yield a message for each failure.

    A deploy uses this to test a file before it stores the file's workflows.
    """
    from raftoral.lang.compile import compile_source
    from raftoral.lang.imports import loader_for
    from raftoral.lang.render import render_all

    yield from _failures(compiled, compiled.tests)
    for path, source in compiled.imported.items():
        if _has_function_tests(source):
            library = compile_source(source, loader_for(path, compiled.imported))
            if library.has_errors:
                yield f"the tests of {path} cannot run\n{render_all(library.diagnostics, source)}"
            # A test that names no workflow tests functions. Only those are run for an imported file.
            yield from _failures(library, [each for each in library.tests if not each.workflow])


def _has_function_tests(source: Source) -> bool:
    from raftoral.lang import ast
    from raftoral.lang.diagnostics import Diagnostics
    from raftoral.lang.parse import parse

    tree = parse(source, Diagnostics())
    items = tree.items if tree else ()
    return any(isinstance(each, ast.TestDef) and not each.workflow for each in items)


def _failures(compiled: Compiled, trials: Sequence[CheckedTest]) -> Iterator[str]:
    from raftoral.testing import run_trial

    for trial in trials:
        for span, actual in run_trial(trial, compiled).wrong:
            yield f"test {trial.title!r} fails at {_format_location(compiled.source, span)}\n{actual}"


def _test_file(source: Source, injection: Injection) -> FileResult:
    from raftoral.lang.compile import compile_source
    from raftoral.lang.render import render_all
    from raftoral.registry.files import import_loader
    from raftoral.testing import Coverage, run_trial

    compiled = compile_source(source, import_loader(Path(source.path)))
    if compiled.has_errors:
        return FileResult(
            source.path, cases=(), errors=render_all(compiled.diagnostics, compiled.source)
        )
    coverage = Coverage(compiled) if injection.coverage else None
    verdicts = (run_trial(trial, compiled, coverage=coverage) for trial in compiled.tests)
    cases = tuple(_test_case(one, compiled, injection, coverage) for one in verdicts)
    covered = () if coverage is None else tuple(coverage.covered())
    return FileResult(source.path, cases, covered=covered)


def _test_case(
    verdict: Verdict, compiled: Compiled, injection: Injection, coverage: Coverage | None
) -> CaseResult:
    """Build a test's result from its first run. If that passed, repeat the test with the requested injections."""
    from raftoral.cli.shared import render
    from raftoral.lang.render import sanitize
    from raftoral.testing import crash_trial, fault_trial
    from raftoral.testing.failed import save_history

    trial = verdict.trial
    failures = [(_format_location(compiled.source, span), actual) for span, actual in verdict.wrong]
    place = _format_location(compiled.source, trial.span)
    if failures:  # repetitions with crashes or faults would only report the same failure
        # `exported` is the history of the failed run. Save it, and keep the command that opens it in the debugger.
        debug = (
            save_history(trial.title, verdict.exported, compiled.source.path)
            if verdict.exported
            else ""
        )
        return CaseResult(trial.title, place, tuple(failures), debug=debug)
    for note in verdict.notes:
        # The notes name the lines of the test that had no effect.
        print(sanitize(f"note: {place.removesuffix(' {')}: {note}"), file=sys.stderr)
    crashes, faults = [], []
    if injection.crashes:
        # There is one repetition for each event of the first run (`settled`). Each yields a failure's text, if any.
        runs = crash_trial(trial, compiled, verdict)
        crashes = list(render.with_progress(runs, sanitize(trial.title), len(verdict.settled)))
    if injection.faults:
        runs = fault_trial(trial, compiled, verdict, coverage)
        faults = list(render.with_progress(runs, sanitize(trial.title), total=None))
    failures = [(place, failure) for failure in (*crashes, *faults) if failure]
    return CaseResult(trial.title, place, tuple(failures), len(crashes), len(faults))


def _format_location(source: Source, span: Span) -> str:
    """Format a location as `file:line:column: source line`."""
    line, column = source.place(span.start)
    return f"{source.path}:{line}:{column}: {source.line(line).strip()}"


# ------------------------------------------------------------------ output
def _print_text(results: Iterator[FileResult]) -> list[FileResult]:
    """Print each file's results as soon as they are available, and return them all."""
    from raftoral.cli.develop.test_reports import coverage_line
    from raftoral.cli.shared import render
    from raftoral.lang.render import sanitize

    files = []
    for file in results:
        files.append(file)
        if file.errors:
            print(f"{file.path}: not run, it has errors")
            render.diagnostics(file.errors)
            continue
        print(file.path if file.cases else f"{file.path}: no tests")
        for case in file.cases:
            for line in _case_lines(case):
                print(sanitize(line))
        for covered in file.covered:
            print(f"  {coverage_line(covered)}")
    print(format_summary(files), file=sys.stderr)
    return files


def _case_lines(case: CaseResult) -> Iterator[str]:
    runs = [(case.crashes, "crash"), (case.faults, "fault")]
    counts = ", ".join(plural(count, noun) for count, noun in runs if count)
    suffix = f" ({counts})" if counts else ""
    yield f"  {'FAILED' if case.failures else 'ok    '}  {case.title}{suffix}"
    for place, actual in case.failures:
        yield f"          {place}"
        yield from (f"            {line}".rstrip() for line in actual.splitlines())
    if case.debug:
        yield f"          step through it: {case.debug}"


def format_summary(files: Sequence[FileResult]) -> str:
    """Return how many tests passed and failed, and how many runs had a crash or a fault."""
    cases = [each for file in files for each in file.cases]
    failed = sum(1 for each in cases if each.failures)
    words = [f"{plural(len(cases) - failed, 'test')} passed"]
    if failed:
        words.append(f"{failed} failed")
    broken = sum(1 for file in files if file.errors)
    if broken:
        words.append(f"{plural(broken, 'file')} with errors")
    crashes = sum(each.crashes for each in cases)
    if crashes:
        words.append(f"{plural(crashes, 'run')} with a crash")
    faults = sum(each.faults for each in cases)
    if faults:
        words.append(f"{plural(faults, 'run')} with a fault")
    return f"{plural(len(files), 'file')}: {', '.join(words)}"
