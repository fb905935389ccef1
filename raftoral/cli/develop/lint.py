"""The `lint` command: find nondeterminism in Python workflows by static analysis."""

from __future__ import annotations

import shlex
import sys
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftoral.advice.wording import plural
from raftoral.cli.shared.options import refuse

if TYPE_CHECKING:
    from raftoral.lint.check import Checked


class Format(Enum):
    """The output format."""

    TEXT = "text"
    JSON = "json"
    SARIF = "sarif"


def lint(
    targets: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[PATH|MODULE:NAME]...",
            help="Files, folders, or the import name of a workflow or registry. "
            "Default: the project, or the current folder.",
        ),
    ] = None,
    output: Annotated[Format, typer.Option("--format", help="The output format.")] = Format.TEXT,
    strict: Annotated[bool, typer.Option("--strict", help="Exit with 1 on warnings too.")] = False,
) -> None:
    """Check that Python workflows are deterministic.

    Files and folders are only parsed; MODULE:NAME and FILE.py:NAME are imported. Exits with 1 if there are errors.
    """
    from raftoral.lint.check import Checked

    results = [_lint_target(target) for target in targets or _default_targets()]
    # Targets may overlap, so keep one report for each file.
    reports = {report.source.path: report for one in results for report in one.reports}
    # Merge the results: the names of the workflows, the diagnostics of each file, and the activities that do not say
    # whether they may be retried.
    checked = Checked(
        tuple(name for one in results for name in one.workflows),
        tuple(reports.values()),
        unretried=tuple(name for one in results for name in one.unretried),
    )
    match output:
        case Format.TEXT:
            _print_text(checked)
        case Format.JSON:
            _print_json(checked)
        case Format.SARIF:
            _print_sarif(checked)
    has_any = any(report.diagnostics for report in checked.reports)
    raise typer.Exit(1 if checked.has_errors or (strict and has_any) else 0)


def _default_targets() -> list[str]:
    """Return the project's folder, and its application if that is elsewhere. Without a project, the current folder."""
    from raftoral.registry.pyproject import find_application
    from raftoral.registry.targets import python_file

    application = find_application()
    if application is None:
        return ["."]
    file = python_file(application.app)
    root = application.root
    # Linting the folder covers the application if its file is in there, and is not an installed package.
    is_covered = file and file.resolve().is_relative_to(root) and "site-packages" not in file.parts
    return [str(root)] if is_covered or not application.app else [str(root), application.app]


def _lint_target(target: str) -> Checked:
    """Lint one target. Paths in the result are relative to the current folder where possible."""
    from raftoral.lang.source import Source
    from raftoral.lint.check import Checked, Report, check_paths, check_workflows

    path = Path(target)
    if path.suffix.lower() == ".rwf":
        refuse(f"{target} is not Python; check it with: raftoral check {shlex.quote(target)}")
    if path.exists():
        try:
            checked = check_paths([path])
        except OSError as error:
            refuse(f"cannot read {error.filename}: {error.strerror}")
    elif ":" in target:
        from raftoral.errors import UsageError
        from raftoral.registry.apps import load_workflows

        try:
            checked = check_workflows(load_workflows(target))
        except UsageError as error:
            refuse(str(error))
    else:
        refuse(f"{target} not found; give a file, a folder, or MODULE:NAME")
    cwd = Path.cwd()
    return Checked(
        checked.workflows,
        tuple(
            Report(Source(_relative(cwd, one.source.path), one.source.text), one.diagnostics)
            for one in checked.reports
        ),
        unretried=checked.unretried,
    )


def _relative(cwd: Path, path: str) -> str:
    return str(Path(path).relative_to(cwd)) if Path(path).is_relative_to(cwd) else path


def _print_text(checked: Checked) -> None:
    from raftoral.lang.render import render_all

    for report in checked.reports:
        print(render_all(report.diagnostics, report.source), end="")
    severities = [one.severity for report in checked.reports for one in report.diagnostics]
    errors, warnings = severities.count("error"), severities.count("warning")
    count = len(checked.workflows)
    if not count:
        print("no workflow was found: nothing is decorated with @durable", file=sys.stderr)
    # The activities that say nothing about whether they may be attempted again.
    if checked.unretried:
        print(
            f"note: these activities are never retried after an error: {', '.join(checked.unretried)}. If that "
            "is not meant, declare `idempotent=True`, or `retry=True` for a single request; else `retry=False`",
            file=sys.stderr,
        )
    summary = f"{plural(count, 'workflow')} checked"
    if not severities:
        print(f"{summary}: no problems found")
    else:
        print(f"{summary}: {plural(errors, 'error')}, {plural(warnings, 'warning')}")
        print("for details on a code: raftoral explain CODE", file=sys.stderr)


def _print_json(checked: Checked) -> None:
    from raftoral.cli.shared import render
    from raftoral.lang.output import findings

    render.json(findings(checked.reports))


def _print_sarif(checked: Checked) -> None:
    from raftoral import __version__
    from raftoral.cli.shared import render
    from raftoral.lang.output import sarif
    from raftoral.lint.codes import explanations

    render.json(sarif(checked.reports, explanations(), "raftoral lint", __version__))
