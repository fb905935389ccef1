"""The `versions preview` command: what a version would have decided in the finished runs.

Before raising a limit for approvals, a developer wants to know which of the last 200 orders would have gone another
way. The command runs the new code on their recorded results, and reports the differences. `raftoral.testing.preview`
compares; this module finds the code and the runs.
"""

from __future__ import annotations

import shlex
import sys
from contextlib import redirect_stdout
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftoral.cli.shared.options import DEFAULT_URL, AsJson, Url, Where, client, refuse

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftoral.registry.definition import Definition
    from raftoral.replay.effects import Workflow
    from raftoral.testing.preview import FinishedRun, Preview

    type Code = Workflow[..., Any] | Definition


def preview(
    targets: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[FILE | NAME@VERSION]...",
            help="The files, as for `raftoral deploy`, or deployed `.rwf` versions. "
            "Default: what pyproject.toml names.",
        ),
    ] = None,
    where: Where = "",
    limit: Annotated[
        int, typer.Option("--limit", min=1, metavar="N", help="How many runs of each workflow.")
    ] = 200,
    histories: Annotated[
        Path | None,
        typer.Option(
            "--histories",
            metavar="FOLDER",
            exists=True,
            file_okay=False,
            help="Read exported histories (FILE.rhx) instead of a cluster's runs.",
        ),
    ] = None,
    expect_same: Annotated[
        bool,
        typer.Option("--expect-same", help="Exit with 1 unless every run is known to be the same."),
    ] = False,
    node: Url = DEFAULT_URL,
    as_json: AsJson = False,
) -> None:
    """Show what a version would have decided in finished runs.

    Each step gets its recorded result. No activity is called, and nothing is stored.
    """
    from raftoral.cli.shared import render

    if histories and where:
        refuse("--where selects the runs of a cluster, so it cannot be combined with --histories")
    codes = _newest_code(targets or [], node)
    with redirect_stdout(sys.stderr):  # A workflow may print.
        found = [_preview(code, node, histories, limit, where) for code, _ in codes]
    if as_json:
        render.json([each.as_json() for each in found])
    else:
        for each, (_, target) in zip(found, codes, strict=True):
            print(*each.lines(), sep="\n")
            # `example` is the first run that would not be the same. `repl` is the debugger.
            if each.example and target and not histories:
                print(f"next: raftoral repl {shlex.quote(each.example)} --on {shlex.quote(target)}")
    if expect_same and not any(each.runs for each in found):
        refuse("--expect-same has no finished run to compare")
    raise typer.Exit(int(expect_same and not all(each.is_same for each in found)))


def _newest_code(targets: Sequence[str], node: str) -> list[tuple[Code, str]]:
    """Return the newest version of each workflow in the targets, with the value of `repl --on` that selects it."""
    from raftoral.cli.deploy.candidates import load_candidates
    from raftoral.cli.shared.sources import expand_folders, required_application
    from raftoral.registry.bundles import SUFFIX

    found: list[tuple[Code, str]] = []
    for target in expand_folders(targets or required_application().targets):
        # NAME@VERSION, unless a file has that name.
        if "@" in target and not Path(target.partition(":")[0]).exists():
            deployed = _deployed(target, node)
            found.append((deployed, f"v{deployed.version}"))
            continue
        # `definition` is a version's stored form, and `code` what can replay it. A *bundle* is a file of stored forms.
        for definition, code in load_candidates([target], is_deploy=False):
            if code is None:
                refuse(f"a bundle has no Python code; give the registry that has {definition}")
            # The name of a bundle ends in `SUFFIX`. Its target is left empty, so that no `repl` command is advised.
            found.append((code, "" if target.endswith(SUFFIX) else target))
    if not found:
        refuse("these files have no workflow")
    # Sorted by version, so the newest of each name wins.
    return [*{code.name: (code, on) for code, on in sorted(found, key=_version)}.values()]


def _version(found: tuple[Code, str]) -> int:
    code, _ = found
    return code.version


def _deployed(target: str, node: str) -> Definition:
    from raftoral.cli.deploy.canary import parse_name_and_version

    with client(node) as http:
        definition = http.definition(*parse_name_and_version(target))
    if definition.kind != "rwf":
        refuse(f"a cluster stores no Python code; give the file that has {target}")
    return definition


def _preview(code: Code, node: str, folder: Path | None, limit: int, where: str) -> Preview:
    from itertools import islice

    from raftoral.cli.shared import render
    from raftoral.client.past_runs import finished_runs
    from raftoral.testing.preview import preview

    def compare(runs: Iterable[FinishedRun]) -> Preview:
        return preview(code, render.with_progress(runs, f"previewing {code.name}", total=None))

    if folder is not None:
        return compare(islice(_exported_runs(folder, code.name), limit))
    with client(node) as http:
        return compare(finished_runs(http, code.name, limit, where))


def _exported_runs(folder: Path, name: str) -> Iterator[FinishedRun]:
    """Yield the histories in a folder that have completed, failed or continued as new."""
    from raftoral.errors import UsageError
    from raftoral.replay.history import ContinuedAsNew, RunEnded, decode
    from raftoral.testing.histories import load
    from raftoral.testing.preview import FinishedRun

    for path in sorted(folder.rglob("*.rhx")):
        try:
            view = load(path)
        except UsageError as error:
            refuse(str(error))
        # Match the history's last event. For another workflow's history, or an empty one, the subject is False or an
        # empty list instead, and the file is skipped.
        match view.name == name and view.events and decode(view.events[-1]):
            case RunEnded("completed" | "failed") | ContinuedAsNew():
                yield FinishedRun(view.run_id, [view])
            case _:
                pass
