"""The `amend` command: replace the code of a deployed version after replaying its live runs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftoral.cli.options import (
    DEFAULT_URL,
    OtherUndo,
    Sign,
    Url,
    client,
    fail,
    refuse,
    signature_of,
    tell,
)
from raftoral.formats import supports

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.client.clients import Client
    from raftoral.registry.definition import Definition
    from raftoral.replay.effects import Workflow


def amend(
    file: Annotated[
        str,
        typer.Argument(metavar="FILE", help="FILE.rwf, or FILE.py:NAME of a workflow or registry."),
    ],
    other_undo: OtherUndo = False,
    sign: Sign = None,
    node: Url = DEFAULT_URL,
) -> None:
    """Correct the code of a deployed version.

    Its parked runs then continue. For `.rwf` workflows, live runs that do not replay on the new source keep the
    old source and are listed. A process can load only one implementation of a Python version, so every live run
    must replay on the new code, or nothing is changed. Restart the nodes with the new Python code, before or
    after this command.
    """
    pairs = list(_read(file))
    with client(node) as http:
        deployed = {(view.name, view.version): view.meaning_hash for view in http.definitions()}
        changed = 0
        for code, read in pairs:
            definition = read.in_format(http.status().format) if read.reach else read
            known = deployed.get((definition.name, definition.version))
            if known is None:
                refuse(f"{definition} is not deployed, so there is nothing to amend")
            if known == definition.meaning_hash:
                continue
            count = _compared(http, code, definition, other_undo=other_undo)
            http.amend(definition, known, signature=signature_of(sign, [definition]))
            changed += 1
            once = " once their nodes are restarted with it" if definition.kind == "python" else ""
            print(f"{definition} is amended; {count} live runs continue with the new code{once}")
    if not changed:
        print("nothing to change: this code is deployed already")


def _read(file: str) -> Iterator[tuple[Workflow[..., Any] | Definition, Definition]]:
    """Yield (code to replay on, definition to store) for each workflow in a file."""
    if file.endswith(".rwf"):
        from raftoral.cli.candidates import candidates_of

        for candidate in candidates_of([file]):
            yield candidate.definition, candidate.definition
        return
    from raftoral.registry.apps import load_workflows
    from raftoral.registry.definition import python_definition

    for workflow in load_workflows(file):
        yield workflow, python_definition(workflow)


def _compared(http: Client, code: Any, definition: Definition, *, other_undo: bool) -> int:
    """Replay the live runs on ``code`` and return how many are compatible.

    Exits with 1 if a run is incompatible and cannot keep its old code.
    """
    from raftoral.cli.compatibility import live_histories, shapes

    histories = live_histories(http, definition.name, definition.version)
    found = shapes(histories, code, other_undo=other_undo)
    live = sum(one.runs for one in found)
    unfit = [one for one in found if one.misfit]
    may_stay = definition.kind == "rwf" and supports(http.status().format, "revisions")
    if may_stay and not any(one.other_undo for one in unfit):
        for one in unfit:
            print(f"  keep the old code: {one.line()}")
    elif unfit:
        tell(f"run {unfit[0].example} does not fit the new code:")
        tell("\n".join(f"  {line}".rstrip() for line in unfit[0].misfit))
        fail(
            f"{sum(one.runs for one in unfit)} of {live} live runs of {definition} do not fit the new code, "
            "so nothing is changed; deploy it as a new version for new runs"
        )
    return live - sum(one.runs for one in unfit)
