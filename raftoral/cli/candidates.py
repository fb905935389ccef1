"""Which versions some files hold: `.rwf` texts, Python registries and bundles."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import typer

from raftoral.cli.options import refuse, tell

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.registry.bundles import Bundle
    from raftoral.registry.definition import Definition
    from raftoral.replay.effects import Workflow


class Candidate(NamedTuple):
    """A version that is to be deployed, and its code: the definition itself, or a Python workflow.

    A bundle does not have the code of Python workflows.
    """

    definition: Definition
    code: Definition | Workflow[..., Any] | None


def candidates_of(files: Sequence[str]) -> list[Candidate]:
    """Return the workflows of all files; exit if one has a mistake, or if a test in it fails."""
    from raftoral.registry.bundles import SUFFIX

    found: list[Candidate] = []
    failed = False
    for each in files:
        if each.endswith(".py") or (":" in each and not each.endswith(".rwf")):
            found += _registered(each)
        elif each.endswith(SUFFIX):
            bundle = _bundle(each).definitions
            found += (Candidate(one, one if one.kind == "rwf" else None) for one in bundle)
        else:
            compiled = _compiled(Path(each))
            failed = failed or compiled is None
            found += compiled or ()
    if failed:
        tell("nothing is deployed")
        raise typer.Exit(1)
    return found


def _bundle(path: str) -> Bundle:
    from raftoral.errors import UsageError
    from raftoral.registry.bundles import read_bundle

    try:
        return read_bundle(Path(path).read_bytes())
    except OSError as error:
        refuse(f"cannot read {path}: {error.strerror}")
    except UsageError as error:
        refuse(f"{path}: {error}")


def signed(files: Sequence[str]) -> bytes:
    """Return the signature that a bundle brings; it is for the bundle alone."""
    from raftoral.registry.bundles import SUFFIX

    return _bundle(files[0]).signature if len(files) == 1 and files[0].endswith(SUFFIX) else b""


def _registered(spec: str) -> list[Candidate]:
    """Return the workflows of a Python registry."""
    from raftoral.registry.apps import load_app
    from raftoral.registry.definition import python_definition

    workflows = [*load_app(spec, "").workflows.values()]
    if not workflows:
        refuse(f"{spec} registers no workflow, so there is nothing to deploy")
    return [Candidate(python_definition(each), each) for each in workflows]


def _compiled(path: Path) -> list[Candidate] | None:
    """Return the workflows of a `.rwf` file; None if it has a mistake or a test fails, which is shown."""
    from raftoral.cli.testing import tested
    from raftoral.lang.compile import compile_source
    from raftoral.lang.render import render_all
    from raftoral.lang.source import Source
    from raftoral.registry.definition import rwf_definition

    source = Source(str(path), text_of(path))
    compiled = compile_source(source)
    if compiled.has_errors:
        print(render_all(compiled.diagnostics, source), file=sys.stderr, end="")
        return None
    if not compiled.units:
        refuse(f"{path} holds no workflow, so there is nothing to deploy")
    failures = [*tested(compiled)]
    for line in failures:
        tell(f"{path}: {line}")
    definitions = map(rwf_definition, compiled.units)
    return None if failures else [Candidate(each, each) for each in definitions]


def text_of(path: Path) -> str:
    """Return the text of a `.rwf` file with what it imports; exit if it is not such a file."""
    if path.suffix == ".py":
        refuse(
            f"{path} is Python: such workflows are deployed by the nodes that have the code. "
            f"Start them with --app {path}:registry"
        )
    from raftoral.cli.sources import source_of
    from raftoral.registry.files import beside, read_file

    try:
        source = source_of(str(path), read_file(path))
    except OSError as error:
        refuse(f"cannot read {path}: {error.strerror}")
    if "import" not in source.text:
        return source.text
    from raftoral.lang.imports import gathered

    return gathered(source, beside(path)).text
