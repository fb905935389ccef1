"""The `amend` command: replace the code of a deployed version after replaying its live runs.

``meaning_hash`` identifies a version's code. A *shape* is a group of runs with the same sequence of steps, together
with their replay result.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftoral.cli.options import (
    DEFAULT_URL,
    AllowChangedCompensations,
    Sign,
    Url,
    after_change,
    client,
    fail,
    print_error,
    refuse,
    signature_of,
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
    other_undo: AllowChangedCompensations = False,
    sign: Sign = None,
    node: Url = DEFAULT_URL,
) -> None:
    """Correct the code of a deployed version.

    Its parked runs then continue. For `.rwf` workflows, live runs that do not replay on the new source keep the
    old source and are listed. A process can load only one implementation of a Python version, so every live run
    must replay on the new code, or nothing is changed. Restart the nodes with the new Python code, before or
    after this command.
    """
    pairs = list(_read_workflows(file))
    with client(node) as http:
        deployed = {(view.name, view.version): view.meaning_hash for view in http.definitions()}
        changed = []
        for code, local in pairs:
            # Convert the definition to the cluster's storage format, which may be older during an upgrade.
            definition = local.in_format(http.status().format) if local.reach else local
            deployed_hash = deployed.get((definition.name, definition.version))
            if deployed_hash is None:
                refuse(f"{definition} is not deployed, so there is nothing to amend")
            if deployed_hash == definition.meaning_hash:
                continue
            count = _count_compatible(http, code, definition, other_undo=other_undo)
            changed.append((definition, deployed_hash, count))
        # Amend only after all checks, so that one incompatible workflow leaves all of them unchanged.
        for definition, deployed_hash, count in changed:
            http.amend(definition, deployed_hash, signature=signature_of(sign, [definition]))
            condition = (
                " once their nodes are restarted with it" if definition.kind == "python" else ""
            )
            print(
                f"{definition} is amended; {count} live runs continue with the new code{condition}"
            )
            with after_change():
                _print_failed(http, definition)
    if not changed:
        print("nothing to change: this code is already deployed")


def _print_failed(http: Client, definition: Definition) -> None:
    """Print how to continue the failed runs of an amended version, if it has any."""
    from raftoral.runtime.explanations import retry_all_command

    name, version = definition.name, definition.version
    if http.list("failed", name, 1, version=version):
        print(
            f"its failed runs stay failed until you retry them: {retry_all_command(name, version)} --dry-run"
        )


def _read_workflows(file: str) -> Iterator[tuple[Workflow[..., Any] | Definition, Definition]]:
    """Yield (code to replay on, definition to store) for each workflow in a file."""
    if file.endswith(".rwf"):
        from raftoral.cli.candidates import load_candidates

        for candidate in load_candidates([file]):
            yield candidate.definition, candidate.definition
        return
    from raftoral.registry.apps import load_workflows
    from raftoral.registry.definition import python_definition

    for workflow in load_workflows(file):
        yield workflow, python_definition(workflow)


def _count_compatible(http: Client, code: Any, definition: Definition, *, other_undo: bool) -> int:
    """Replay the live runs on ``code`` and return how many are compatible.

    Exits with 1 if a run is incompatible and cannot keep its old code.

    With ``other_undo``, code that would compensate completed steps differently counts as compatible.
    """
    from raftoral.cli.compatibility import live_histories, replay_by_shape

    histories = live_histories(http, definition.name, definition.version)
    results = replay_by_shape(histories, code, other_undo=other_undo)
    live = sum(shape.runs for shape in results)
    incompatible = [shape for shape in results if shape.divergence]
    can_keep_old_code = definition.kind == "rwf" and supports(http.status().format, "revisions")
    if can_keep_old_code and not any(shape.changes_compensation for shape in incompatible):
        for shape in incompatible:
            print(f"  keep the old code: {shape.line()}")
    elif incompatible:
        print_error(f"run {incompatible[0].example} is incompatible with the new code:")
        print_error("\n".join(f"  {line}".rstrip() for line in incompatible[0].divergence))
        fail(
            f"{sum(shape.runs for shape in incompatible)} of {live} live runs of {definition} "
            "are incompatible with the new code, so nothing was changed; deploy it as a new version for new runs"
        )
    return live - sum(shape.runs for shape in incompatible)
