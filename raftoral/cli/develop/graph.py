"""The `graph` command: draw a workflow of a `.rwf` file, our workflow language, as a diagram."""

from __future__ import annotations

from enum import Enum
from pathlib import Path  # noqa: TC003 - typer reads the annotations
from typing import TYPE_CHECKING, Annotated

import typer

from raftoral.cli.shared.options import fail, refuse
from raftoral.cli.shared.sources import read_sources

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.lang import ast
    from raftoral.lang.source import Source


class Form(Enum):
    """The output format."""

    MERMAID = "mermaid"
    SVG = "svg"


def graph(
    file: Annotated[str, typer.Argument(metavar="FILE", help="A `.rwf` file, or - for stdin.")],
    form: Annotated[
        Form, typer.Option("--format", help="Mermaid source, or an SVG image.")
    ] = Form.MERMAID,
    workflow: Annotated[
        str | None,
        typer.Option(
            "--workflow", metavar="NAME", help="The workflow to draw, if the file has several."
        ),
    ] = None,
    output: Annotated[
        Path | None,
        typer.Option("--output", "-o", metavar="FILE", help="Write to this file, not stdout."),
    ] = None,
) -> None:
    """Draw a workflow as Mermaid text or as an SVG image.

    The file must parse; it need not pass every check.
    """
    files = read_sources([file])
    if len(files) != 1:
        refuse(f"{file} contains {len(files)} files; name one of them")
    # `clean` normalizes line endings and trailing spaces for the parser.
    source = files[0].clean()
    selected = _choose_workflow(_parse_workflows(source), workflow, file)
    from raftoral.errors import UsageError

    try:
        text = _draw(selected, source, form)
    except UsageError as error:
        fail(str(error))
    if output is None:
        print(text, end="")
        return
    try:
        output.write_text(text, encoding="utf-8")
    except OSError as error:
        fail(f"cannot write {output}: {error.strerror}")


def _parse_workflows(source: Source) -> list[ast.WorkflowDef]:
    """Return the workflows that have a body in ``source``. Exits with 1 on a syntax error."""
    import sys

    from raftoral.lang import ast
    from raftoral.lang.diagnostics import Diagnostics
    from raftoral.lang.parse import parse
    from raftoral.lang.render import render_all

    diagnostics = Diagnostics()
    tree = parse(source, diagnostics)
    if tree is None:
        print(render_all(diagnostics.all(), source), file=sys.stderr, end="")
        raise typer.Exit(1)
    # One without a body (`block`) only declares a workflow that is defined elsewhere.
    return [one for one in tree.items if isinstance(one, ast.WorkflowDef) and one.block]


def _choose_workflow(
    workflows: Sequence[ast.WorkflowDef], name: str | None, file: str
) -> ast.WorkflowDef:
    """Return the newest version of workflow ``name``, or the only workflow if no name is given. Else exit with 2."""
    if name is not None:
        matches = [workflow for workflow in workflows if workflow.name.text == name]
        if not matches:
            known = ", ".join(workflow.name.text for workflow in workflows) or "none"
            refuse(f"there is no workflow {name} in {file}; it has {known}")
        return max(matches, key=lambda workflow: workflow.version or 0)
    if not workflows:
        refuse(f"there is no workflow in {file}")
    if len(workflows) > 1:
        names = ", ".join(dict.fromkeys(workflow.name.text for workflow in workflows))
        refuse(f"{file} has several workflows; choose one with --workflow: {names}")
    return workflows[0]


def _draw(workflow: ast.WorkflowDef, source: Source, form: Form) -> str:
    if form is Form.MERMAID:
        from raftoral.lang.graph.mermaid import mermaid

        return mermaid(workflow, source)
    from raftoral.lang.graph.svg import svg

    return svg(workflow, source)
