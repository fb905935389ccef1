"""What `deploy` says about the files that a `.rwf` workflow imports, and the queues that it names.

`.rwf` is our workflow language. ``order.rwf`` imports ``payment.rwf``, and starts its workflow as a child. Deploying
``order.rwf`` stores a copy of the imported text, but does not deploy `payment`. If the cluster lacks that version, the
step fails; if it has other code for it, the child does not do what the imported file says. So both get a warning, and
so does a queue for which the cluster has no limits.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.errors import Unavailable
from raftoral.lang import imports
from raftoral.lang.calls import CONTRACT_DIFFERS, allowed_in
from raftoral.lang.compile import compile_import
from raftoral.lang.diagnostics import Diagnostic, Diagnostics
from raftoral.lang.evaluate.program import load
from raftoral.lang.format import format_source
from raftoral.lang.read import read_bundle
from raftoral.lang.source import Source
from raftoral.lang.verify import queue_names
from raftoral.registry.definition import is_same_program, rwf_definition
from raftoral.registry.queue_names import undeclared_queues

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from raftoral.client.clients import Client
    from raftoral.interface.views import DefinitionView
    from raftoral.registry.definition import Definition


def changed_imports(old: Definition, new: Definition) -> list[str]:
    """Return the imported files that differ between two definitions, in more than their layout."""
    # A stored source has the main file followed by its imports. `split` returns (main, {path: file}).
    (_, before), (_, after) = (imports.split(Source("", each.source)) for each in (old, new))
    return [
        path
        for path, file in after.items()
        if path in before
        and format_source(file, Diagnostics()) != format_source(before[path], Diagnostics())
    ]


def child_warnings(
    http: Client, deployed: Mapping[tuple[str, int], DefinitionView], given: Sequence[Definition]
) -> Iterator[tuple[str, str]]:
    """Yield each imported child that the cluster lacks, or has with other code, as ``NAME@VERSION`` with a warning."""
    # The workflows that are being deployed need no warning, and each other child gets at most one.
    seen = {(each.name, each.version) for each in given}
    for parent in (each for each in given if each.kind == "rwf"):
        # A *unit* is one compiled workflow, and `ir` its stored form.
        unit = load(parent.ir).unit
        _, files = imports.split(Source(unit.path, parent.source))
        # The workflows that the parent starts. The other two items are their parameters and result types.
        children = {(name, version) for name, version, _, _ in unit.children} - seen
        # `CONTRACT_DIFFERS` is the code of this warning. Leave out the children for which a comment allows it.
        children -= allowed_in(parent.source, CONTRACT_DIFFERS)
        # For each imported workflow, by (name, version), the file that has it.
        paths = read_bundle(parent.source).imported_workflows if files and children else {}
        for key in sorted(children & paths.keys()):
            seen.add(key)
            path, view = paths[key], deployed.get(key)
            # Compile the parent's stored copy of that file. `child` is None if the file only declares the workflow.
            units = compile_import(parent.source, path).units
            child = next((each for each in units if (each.name, each.version) == key), None)
            name, version = key
            target = f"{name}@{version}"
            calls = f"{parent} starts {name} version {version} of {path}"
            if view is None or view.state == "removed":
                what = path if child else "that workflow"
                yield (
                    target,
                    f"{calls}, which is not deployed, so that step fails; deploy {what} too [{CONTRACT_DIFFERS}]",
                )
            # Equal values of `meaning_hash` prove that the code is the same. If they differ, fetch the deployed program
            # and compare it before warning.
            elif (
                child is not None
                and child.meaning_hash != view.meaning_hash
                and not is_same_program(http.definition(*key), rwf_definition(child))
            ):
                yield (
                    target,
                    f"{calls}, which is deployed with different code; give it a new version, "
                    f"and deploy {path} too [{CONTRACT_DIFFERS}]",
                )


def queue_warnings(http: Client, given: Sequence[Definition]) -> list[str]:
    """Return a warning for each queue that has no limits in the cluster."""
    in_rwf = [each for each in given if each.kind == "rwf"]
    units = [load(each.ir).unit for each in in_rwf]
    try:
        queues = http.queues() if any(map(queue_names, units)) else []
    except Unavailable as error:
        return [f"the names of queues are not checked: {error}"]
    # A queue is `declared` if the cluster has limits for it.
    declared, found = [each.name for each in queues if each.declared], list[Diagnostic]()
    for code, unit in zip(in_rwf, units, strict=True):
        main, _ = imports.split(Source("", code.source))
        if undeclared := [*undeclared_queues([unit], declared, main.text)]:
            # Leave out the warnings that a comment in the source silences.
            found += read_bundle(code.source).allows.filter(undeclared)
    return sorted({f"{each.message}; {each.help[0]} [{each.code}]" for each in found})
