"""The debugger commands `repl`, `debug` and `dap`, and the `demo` command.

All three debugger commands create the same kind of `Session`, from the package `raftoral_repl`. They differ in where
its commands come from: a prompt (`repl`), a script (`debug`), or an editor that speaks the Debug Adapter Protocol
(`dap`).
"""

from __future__ import annotations

import os
import sys
from contextlib import contextmanager, redirect_stdout
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftoral.cli.shared.options import DEFAULT_URL, Url, print_error, refuse

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral_repl.app import CommandResult
    from raftoral_repl.session import Session

_TARGET = typer.Argument(
    metavar="FILE|RUN",
    help="An exported history (.rhx), a `.rwf` or `.py` file, MODULE:NAME, a folder, or the id of a run.",
)
On = Annotated[
    str | None,
    typer.Option("--on", metavar="FILE|vN", help="Replay the history on this code or version."),
]
App = Annotated[
    str | None,
    typer.Option(
        "--app",
        metavar="FILE.py[:NAME]",
        help="The application with the Python workflows and activities; also MODULE:NAME.",
    ),
]


class Format(Enum):
    """The output format for the results of a script."""

    TEXT = "text"
    TAP = "tap"
    JSON = "json"
    JUNIT = "junit"


@contextmanager
def _create_session(node: str, app: str | None) -> Iterator[Session]:
    """Yield a debugger session that knows the project's code, and can read runs from ``node``."""
    from raftoral.errors import UsageError
    from raftoral.registry.pyproject import find_application
    from raftoral_repl.opening import Cluster, Sources
    from raftoral_repl.session import Session

    # `Sources` says where the debugger finds code and runs.
    session = Session(Sources(Cluster(node), app))
    try:
        if application := find_application():
            session.sources.app = app or application.app or None
            session.sources.workflows = application.workflows
    # A broken pyproject.toml need not keep the user from debugging a file or a run.
    except UsageError as error:
        print_error(f"warning: {error}")
    try:
        yield session
    finally:
        session.sources.cluster.close()


def repl(
    target: Annotated[str | None, _TARGET] = None,
    on: On = None,
    app: App = None,
    generation: Annotated[
        int | None,
        typer.Option(
            "--generation", min=0, metavar="N", help="Open an earlier generation of the run."
        ),
    ] = None,
    demo: Annotated[
        bool, typer.Option("--demo", help="Open a sample run; no node is needed.")
    ] = False,
    lines: Annotated[
        bool, typer.Option("--lines", help="Use a line-based prompt like pdb, not the full screen.")
    ] = False,
    node: Url = DEFAULT_URL,
) -> None:
    """Try and debug a workflow or a run: step forwards and back.

    Without an argument, it opens the code that pyproject.toml names.
    A file is reloaded when you save it. Only the REPL's `deploy` command changes a cluster, and it prompts first.
    Type `help` for the commands. Exit code 1: the target could not be opened.
    """
    from raftoral.errors import RaftoralError
    from raftoral.registry.pyproject import find_application
    from raftoral_repl.app import Pipe, interact
    from raftoral_repl.opening import DEMO

    if demo and target:
        refuse("--demo opens a sample run, so it cannot be combined with a file or run")
    # Open the whole project only if the user has named nothing else.
    application = None if target or demo or app or on else find_application()
    with _create_session(node, app) as session:
        # `may_deploy` enables the `deploy` command, which scripts and the debug adapter do not get.
        problem, session.may_deploy = "", True
        if application:
            session.sources.folders = application.workflows
        try:
            if target or demo:
                session.open(target or DEMO, on, generation)
            elif application:
                session.open_application()
        except RaftoralError as error:
            # Start the prompt anyway, which shows the problem.
            problem = str(error)
        is_terminal = sys.stdin.isatty() and sys.stdout.isatty()
        # Choose the front end: plain streams, a line editor, or the full screen.
        if not is_terminal or os.environ.get("TERM", "dumb") == "dumb":
            interact(session, Pipe(session, sys.stdin, echo=not sys.stdin.isatty()), problem)
        elif lines:
            from raftoral_repl.terminal.editor import LineMode

            interact(session, LineMode(session), problem)
        else:
            from raftoral_repl.terminal.capture import capture_output
            from raftoral_repl.terminal.screen import FullScreen

            with capture_output() as capture, FullScreen(session, capture) as screen:
                interact(session, screen, problem)
    # The *draft* is the source file that the user is editing. The problem no longer counts if something is open by now,
    # or if the draft has been corrected.
    draft = session.sources.draft
    raise typer.Exit(1 if problem and not session.opened and (not draft or draft.problem) else 0)


def debug(
    target: Annotated[str, _TARGET],
    script: Annotated[
        str,
        typer.Option("--script", metavar="FILE", help="A file of debugger commands; - for stdin."),
    ],
    on: On = None,
    app: App = None,
    output: Annotated[Format, typer.Option("--format", help="The output format.")] = Format.TEXT,
    node: Url = DEFAULT_URL,
) -> None:
    """Run a debugger script and check its expectations.

    Exit code 1: an `expect` failed; 2: the code diverges from the history; 3: the script or the history is invalid.
    """
    from raftoral.errors import RaftoralError
    from raftoral.system.textfiles import NotText, read_stdin, read_text
    from raftoral_repl.app import BAD_SCRIPT, run_script

    with _create_session(node, app) as session:
        try:
            text = read_stdin() if script == "-" else read_text(Path(script))
            session.open(target, on)
        except (OSError, NotText, RaftoralError) as error:
            print_error(
                str(error) if isinstance(error, RaftoralError) else f"cannot read {script}: {error}"
            )
            raise typer.Exit(BAD_SCRIPT) from None
        with redirect_stdout(sys.stderr):  # Keep the output of user code out of the report.
            results = [*run_script(session, text.splitlines())]
    _report(script, results, output)
    raise typer.Exit(max((each.code for each in results), default=0))


def _report(script: str, results: list[CommandResult], output: Format) -> None:
    """Print a script's results. TAP and JUnit include only `expect` commands and failures.

    A result's ``code`` is its exit code, 0 for success, and ``wrong`` says what has failed.
    """
    from raftoral.cli.develop import test_reports
    from raftoral.cli.develop.testing import CaseResult, FileResult
    from raftoral.cli.shared import render
    from raftoral_repl.output import sanitize_lines

    if output is Format.JSON:
        render.json([result._asdict() for result in results])
    elif output is Format.TEXT:
        for result in results:
            failure = [f"FAILED {script}:{result.line}: {result.wrong}"] if result.code else []
            for line in sanitize_lines([result.prompt + result.command, *result.output, *failure]):
                print(line.text)
    else:
        checks = [
            result for result in results if result.code or result.command.startswith("expect")
        ]
        cases = (
            CaseResult(
                title=c.command,
                place="",
                failures=((f"{script}:{c.line}", c.wrong),) if c.code else (),
            )
            for c in checks
        )
        write = test_reports.format_tap if output is Format.TAP else test_reports.format_junit
        print(write([FileResult(script, tuple(cases))]).rstrip())


def dap(node: Url = DEFAULT_URL) -> None:
    """Run the debug adapter on standard input and output."""
    from raftoral_repl.dap import serve

    # The protocol uses the real stdout, so whatever workflow code prints goes to stderr.
    writer = sys.stdout.buffer
    with _create_session(node, app=None) as session, redirect_stdout(sys.stderr):
        serve(session, sys.stdin.buffer, writer)


def demo(
    runs: Annotated[int, typer.Option("--runs", min=3, max=600, help="The number of runs.")] = 60,
    keep: Annotated[
        bool, typer.Option("--keep", help="Keep the cluster's folder and print its path.")
    ] = False,
    agent: Annotated[
        bool,
        typer.Option(
            "--agent", help="Run an agent instead of orders, and check that no model call repeats."
        ),
    ] = False,
) -> None:
    """Run three nodes, kill one, and verify every run."""
    if agent:
        from raftoral.cli.demo.agent import run_agent_demo

        raise typer.Exit(run_agent_demo(keep=keep))
    from raftoral.cli.demo.main import run_demo

    raise typer.Exit(run_demo(runs, keep=keep))
