"""Load the workflow versions to deploy, the *candidates*, from the files that a command names.

There are three sources: `.rwf` files, in our workflow language; Python registries; and *bundles*, the files of
definitions that `raftoral versions export` writes.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import typer

from raftoral.cli.shared.options import print_error, refuse

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.client.clients import Client
    from raftoral.registry.bundles import Bundle
    from raftoral.registry.definition import Definition
    from raftoral.replay.effects import Workflow


class Candidate(NamedTuple):
    """A version to deploy, with the code to replay histories on.

    ``code`` is the definition itself for `.rwf`, and the `Workflow` for Python. It is None for a Python workflow
    from a bundle, because bundles contain no runnable Python code.
    """

    definition: Definition
    code: Definition | Workflow[..., Any] | None

    @property
    def key(self) -> tuple[str, int]:
        """The name and the version."""
        return self.definition.name, self.definition.version

    @property
    def is_function(self) -> bool:
        """Whether it is a Python function. Unlike `.rwf` code, that can be edited without a new version."""
        return self.definition.kind == "python" and self.code is not None


def load_candidates(files: Sequence[str], *, is_deploy: bool = True) -> list[Candidate]:
    """Return the workflows of all targets; by default, those of ``[tool.raftoral]``.

    Exits with 1 if a file has errors or a failing test, and with 2 if a deploy has no workflow at all.
    """
    from raftoral.cli.shared.sources import expand_folders, required_application
    from raftoral.registry.bundles import SUFFIX
    from raftoral.registry.helpers import trim_helpers
    from raftoral.registry.targets import is_python

    files = files or required_application().targets
    candidates: list[Candidate] = []
    failed = False
    for file in expand_folders(files):
        if is_python(file):
            candidates += _from_registry(file)
        elif file.endswith(SUFFIX):
            bundle = _load_bundle(file).definitions
            candidates += (
                Candidate(definition, definition if definition.kind == "rwf" else None)
                for definition in bundle
            )
        else:
            compiled = _from_rwf(Path(file))
            # Go on, so that the errors of all files are printed.
            failed = failed or compiled is None
            candidates += compiled or ()
    if failed:
        if is_deploy:
            print_error("nothing is deployed")
        raise typer.Exit(1)
    if is_deploy and not candidates:
        refuse(f"there is no workflow in {', '.join(files)}, so there is nothing to deploy")
    # A Python definition has the source of the functions that it uses, only for diffs. Drop that if the deploy would be
    # too large.
    trimmed = trim_helpers([each.definition for each in candidates])
    return [each._replace(definition=one) for each, one in zip(candidates, trimmed, strict=True)]


def as_first_deployed(http: Client, candidate: Candidate) -> Candidate:
    """Return a candidate in the form in which its version was deployed.

    An earlier release of Raftoral may have computed another definition from the same files (`Definition.earlier_form`).
    Unchanged code would then look changed.
    """
    from raftoral.errors import UnknownDefinition

    local = candidate.definition
    # This code has no earlier form, so there is no need to ask the cluster.
    if local.earlier_form() is local:
        return candidate
    try:
        deployed = http.definition(local.name, local.version)
    except UnknownDefinition:
        return candidate
    # Use the earlier form if that is how the cluster has stored this version.
    return candidate._replace(definition=local.comparable_to(deployed))


def functions_in(candidates: Sequence[Candidate]) -> dict[str, list[Workflow[Any, Any]]]:
    """Return the functions of each Python workflow, by name. A workflow may have several, for different versions."""
    from raftoral.registry.accepted import functions_by_name
    from raftoral.replay.effects import Workflow

    return functions_by_name(each.code for each in candidates if isinstance(each.code, Workflow))


def _load_bundle(path: str) -> Bundle:
    from raftoral.errors import UsageError
    from raftoral.registry.bundles import read_bundle

    try:
        return read_bundle(Path(path).read_bytes())
    except OSError as error:
        refuse(f"cannot read {path}: {error.strerror}")
    except UsageError as error:
        refuse(f"{path}: {error}")


def bundle_signature(files: Sequence[str]) -> bytes:
    """Return the signature of the bundle if ``files`` is exactly one bundle, else empty bytes."""
    from raftoral.registry.bundles import SUFFIX

    return (
        _load_bundle(files[0]).signature if len(files) == 1 and files[0].endswith(SUFFIX) else b""
    )


def _from_registry(spec: str) -> list[Candidate]:
    """Return the workflows of a Python registry."""
    from raftoral.registry.apps import load_code
    from raftoral.registry.definition import python_definition

    _, registry = load_code(spec)
    workflows = registry.declared_workflows()
    return [Candidate(python_definition(each), each) for each in workflows]


def _from_rwf(path: Path) -> list[Candidate] | None:
    """Compile and test a `.rwf` file and return its workflows. On failure, print the errors and return None."""
    from raftoral.cli.develop.testing import failure_messages
    from raftoral.lang.compile import compile_source
    from raftoral.lang.render import render_all
    from raftoral.lang.source import Source
    from raftoral.registry.definition import rwf_definition

    source = Source(str(path), read_source(path))
    compiled = compile_source(source)
    if compiled.has_errors:
        print(render_all(compiled.diagnostics, source), file=sys.stderr, end="")
        return None
    failures = [*failure_messages(compiled)]
    for line in failures:
        print_error(f"{path}: {line}")
    # A unit is one compiled workflow, and a `Definition` is a version in the form that a cluster stores.
    definitions = map(rwf_definition, compiled.units)
    return None if failures else [Candidate(each, each) for each in definitions]


def read_source(path: Path) -> str:
    """Return the source of a `.rwf` file, including its imports. Exits with 2 if it is Python or unreadable."""
    if path.suffix == ".py":
        refuse(
            f"{path} is Python: Python workflows are deployed by the nodes that have their code. "
            f"Start them with --app {path}:registry"
        )
    from raftoral.cli.shared.sources import decode_source
    from raftoral.registry.files import read_file, with_imports

    try:
        source = decode_source(str(path), read_file(path))
    except OSError as error:
        refuse(f"cannot read {path}: {error.strerror}")
    return with_imports(path, source.text)
