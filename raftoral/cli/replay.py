"""The `replay` and `replay-check` commands: replay exported histories on new code before deploying it.

A history *diverges* if the code requests different steps than were recorded. A *shape* is a group of runs whose
histories have the same sequence of steps.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftoral.cli.options import DEFAULT_URL, AsJson, Url, client, print_error, refuse

if TYPE_CHECKING:
    from raftoral.replay.divergence import Divergence
    from raftoral.runtime.views import HistoryView
    from raftoral.testing.histories import Code


def replay(
    files: Annotated[
        list[Path],
        typer.Argument(
            metavar="FILE.rhx...", help="Histories from `raftoral history RUN --export FILE`."
        ),
    ],
    app: Annotated[
        str | None,
        typer.Option("--app", metavar="FILE.py:NAME", help="The registry of Python workflows."),
    ] = None,
    on: Annotated[
        Path | None,
        typer.Option(
            "--on", metavar="FILE.rwf", help="Changed source, for histories of `.rwf` workflows."
        ),
    ] = None,
    twice: Annotated[
        bool,
        typer.Option("--twice", help="Also replay in processes with other hash seeds."),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Check that exported histories replay on current code.

    Exits with 1 if any history diverges. No activity is called, and no node is needed.
    """
    from raftoral.errors import UsageError
    from raftoral.registry.apps import load_app
    from raftoral.testing.histories import find_divergence, load

    if twice and on is not None:
        refuse("--twice is for Python workflows; `.rwf` workflows do not depend on the hash seed")
    results: list[tuple[Path, HistoryView, Divergence | None]] = []
    try:
        registry = None if app is None else load_app(app)
        for path in files:
            view = load(path)
            results.append((path, view, find_divergence(view, _select_code(view, registry, on))))
        seed_report = _replay_with_other_seeds(files, app) if twice else ""
    except UsageError as error:
        refuse(str(error))
    if as_json:
        _print_json(results)
    else:
        for path, view, divergence in results:
            _print_text(path, view, divergence)
        if seed_report:
            print(seed_report.rstrip())
    raise typer.Exit(1 if seed_report or any(divergence for _, _, divergence in results) else 0)


def _select_code(view: HistoryView, registry: Code, on: Path | None) -> Code:
    """Return the code to replay on: the workflow in the `.rwf` file ``on`` if it applies, else the registry."""
    from raftoral.registry.files import workflow_file
    from raftoral.testing.running import rwf

    if on is None or view.kind == "python":
        return registry
    return rwf(workflow_file(on, view.name), view.name)


def _replay_with_other_seeds(files: list[Path], app: str | None) -> str:
    """Replay in subprocesses with other hash seeds. Return a report of the problems; empty if there are none."""
    from raftoral.testing.hash_seeds import replay_in_subprocesses
    from raftoral.testing.replay_process import CodeLocation

    return replay_in_subprocesses(files, CodeLocation(app=app or ""))


def _print_text(path: Path, view: HistoryView, divergence: Divergence | None) -> None:
    from raftoral.replay.divergence import render

    label = f"{path}: {view.name} version {view.version}, {len(view.events)} events"
    if divergence is None:
        print(f"{label}: compatible")
        return
    print(f"{label}: incompatible")
    for line in render(divergence):
        print(f"  {line}".rstrip())
    print(
        "a changed workflow needs a new version; existing runs stay on their version",
        file=sys.stderr,
    )


def _print_json(results: list[tuple[Path, HistoryView, Divergence | None]]) -> None:
    from raftoral.cli import render

    render.json(
        [
            {
                "file": str(path),
                "run": view.run_id,
                "workflow": view.name,
                "version": view.version,
                "events": len(view.events),
                "fits": divergence is None,
                "cause": "" if divergence is None else divergence.cause,
                "words": "" if divergence is None else divergence.words,
                "differences": [] if divergence is None else list(divergence.differences),
                "line": "" if divergence is None else divergence.line,
            }
            for path, view, divergence in results
        ]
    )


def replay_check(
    paths: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[FILE]... [HISTORIES/]",
            help="The files, as for `raftoral deploy`, then a folder of histories (FILE.rhx). "
            "Default: what pyproject.toml names.",
        ),
    ] = None,
    fetch: Annotated[
        bool,
        typer.Option(
            "--fetch", help="First save a sample of the live runs from --node to that folder."
        ),
    ] = False,
    node: Url = DEFAULT_URL,
    as_json: AsJson = False,
) -> None:
    """Replay stored histories on new code, without a cluster.

    Exit code 1: a history does not replay, so its run could not migrate to the new code.
    """
    from raftoral.cli.candidates import load_candidates
    from raftoral.cli.compatibility import Sample, replay_by_shape
    from raftoral.cli.deploy import shape_json
    from raftoral.cli.sources import required_application
    from raftoral.registry.pyproject import find_application
    from raftoral.testing.histories import earlier_generations

    *files, folder = paths or [required_application().histories]
    is_missing = not Path(folder).is_dir()
    if not (files or find_application()) or (is_missing and _names_code(folder)):
        refuse("give the files first, then the folder of histories")
    if is_missing and not fetch:
        refuse(f"the folder {folder} does not exist; --fetch creates it and saves some histories")
    candidates = load_candidates(files)
    names = {candidate.definition.name for candidate in candidates}
    if fetch:
        _fetch(node, names, Path(folder))
    stored = _load_histories(Path(folder), names)
    results = []
    for candidate in candidates:
        histories = [
            Sample(generation)
            for history in stored
            if history.name == candidate.definition.name
            for generation in (*earlier_generations(history, candidate.definition), history)
        ]
        if histories and not candidate.code:
            print_error(
                f"warning: {candidate.definition} is not checked, because a bundle has no Python code; "
                "give its registry"
            )
        results.append(
            (
                str(candidate.definition),
                replay_by_shape(histories, candidate.code) if candidate.code else [],
            )
        )
    if as_json:
        from raftoral.cli import render

        render.json(
            {
                name: [shape_json(shape) for shape in results_of_version]
                for name, results_of_version in results
            }
        )
    else:
        for name, results_of_version in results:
            count = sum(one.runs for one in results_of_version)
            print(f"{name}: {count or 'no'} {'history' if count == 1 else 'histories'}")
            for shape in results_of_version:
                print(f"  {shape.line()}")
    if any(shape.divergence for _, results_of_version in results for shape in results_of_version):
        raise typer.Exit(1)


def _names_code(path: str) -> bool:
    """Return whether an argument is a file or a registry rather than a folder to create."""
    from raftoral.registry.bundles import SUFFIX

    return Path(path).exists() or ":" in Path(path).name or path.endswith((".py", ".rwf", SUFFIX))


def _fetch(node: str, names: set[str], folder: Path) -> None:
    """Save the history of one live run of each shape."""
    from raftoral.cli.compatibility import live_histories, one_of_each_shape
    from raftoral.runtime.history.rhx import open_private, write_rhx

    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        refuse(f"cannot create {folder}: {error.strerror}")
    with client(node) as http:
        for name in sorted(names):
            for view in one_of_each_shape(live_histories(http, name)):
                file = folder / f"{name}@{view.version}-{view.sha256[:12]}.rhx"
                with open_private(file) as out:
                    out.write(write_rhx(view))
                print(f"run {view.run_id} saved to {file}")


def _load_histories(folder: Path, names: set[str]) -> list[HistoryView]:
    from raftoral.errors import UsageError
    from raftoral.testing.histories import load

    try:
        views = [load(path) for path in sorted(folder.rglob("*.rhx"))]
    except UsageError as error:
        refuse(str(error))
    if not views:
        refuse(f"{folder} has no histories; --fetch saves some from a cluster")
    for name in sorted({view.name for view in views} - names):
        print_error(
            f"warning: the histories of {name} are not checked, because the files have no workflow of that "
            "name; if it was renamed or removed, its live runs still need its code"
        )
    return [view for view in views if view.name in names]
