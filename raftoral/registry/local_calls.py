"""Compares the contracts in a `.rwf` file with the workflows of its application, for `check` and for editors.

A *contract* declares the types of a workflow that the file calls. If order.rwf passes `invoice` a ``total``, while
invoice.rwf takes an ``amount``, a deploy is refused. The author should see that while typing, without a cluster. So
this module finds each target in the project's own files and registry, and turns the differences into warnings at the
contract. `raftoral.registry.child_calls` compares one call.

A signal that subscribes to a *topic*, a stream of published events, is compared with that topic's type in the same way.

A `Read` is a checked file, and a `Unit` one compiled workflow in it. The *registry* has the application's Python
workflows and topics. A call's *target* is the name and the version that it calls; version 0 means that it names none.

Each difference is a string. Most would make a deploy fail, and their warnings have ``is_slip`` set. One that would not
is a `Caution`, a subclass of `str`.
"""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from raftoral.errors import UsageError
from raftoral.lang.calls import CONTRACT_DIFFERS, checked_calls, event_calls, signal_span
from raftoral.lang.diagnostics import Diagnostic
from raftoral.lang.read import parse_and_check
from raftoral.lang.source import Source
from raftoral.registry import earlier_served
from raftoral.registry.child_calls import differences, unknown_target
from raftoral.registry.child_types import Caution
from raftoral.registry.files import import_loader
from raftoral.registry.pyproject import find_application
from raftoral.registry.targets import rwf_files

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterator, Sequence

    from raftoral.lang.calls import Call
    from raftoral.lang.check.workflows import Workflow
    from raftoral.lang.ir import Unit
    from raftoral.lang.read import Read
    from raftoral.lang.source import Span
    from raftoral.registry.app import Registry


def call_diagnostics(
    file: Read, units_named: Callable[[str], Sequence[Unit]], registry: Registry | None = None
) -> list[Diagnostic]:
    """Return a warning for each contract that differs from its workflow.

    ``units_named`` returns the versions of a workflow in the application's other files. Without a ``registry``, a
    target that is not among them may be a Python workflow, and passes.
    """
    # For each message and its location, whether it would make a deploy fail.
    found: dict[tuple[str, Span], bool] = {}
    # The targets, as (name, version), for which a comment silences this warning.
    allowed = file.allowed(CONTRACT_DIFFERS)
    # `workflow` is the checker's view of the same workflow as `unit`, and has the places in the source.
    for unit, workflow in zip(file.units, file.workflows, strict=False):
        for call, span in _calls_by_contract(file, unit, workflow, allowed):
            units = [
                *(each for each in file.units if each.name == call.name),
                *units_named(call.name),
            ]
            for text in _compare(call, units, registry):
                message = f"the contract of `{call.name}` does not match: {text}"
                found[message, span] = not isinstance(text, Caution)
        # Subscriptions to topics. Only the registry has the types of their events.
        for call in event_calls(unit) if registry else ():
            span = signal_span(call, workflow)
            if file.allows.covers(CONTRACT_DIFFERS, span):
                continue
            for text in _compare(call, units=(), registry=registry):
                message = f"this signal does not match its topic: {text}"
                found[message, span] = not isinstance(text, Caution)
    return [
        Diagnostic(CONTRACT_DIFFERS, message, span, severity="warning", is_slip=is_slip)
        for (message, span), is_slip in found.items()
    ]


def _calls_by_contract(
    file: Read, unit: Unit, workflow: Workflow, allowed: Container[tuple[str, int]]
) -> Iterator[tuple[Call, Span]]:
    """Yield a workflow's calls that rely on a contract and are not ``allowed``, each with the place for a warning."""
    # The contracts of the workflows that this one starts, and of those that it sends to or awaits.
    contracts = workflow.children | workflow.targets
    for call in checked_calls(unit, workflow):
        namesakes = [each for (name, _), each in contracts.items() if name == call.name]
        # A call that starts no run, such as a signal, has no version. Any contract of that name gives its location.
        contract = next((each for each in namesakes if each.version == call.version), namesakes[0])
        # A declaration with a body is the workflow itself, so the compiler has checked the call.
        has_body = contract.definition.block is not None
        if has_body or call.target in allowed:
            continue
        # `origin` stands for the file that declares the contract, and `definitions` for this file. A warning must
        # point into this file, so for an imported contract it goes to the `import` line.
        is_imported = contract.origin is not workflow.definitions
        yield call, file.import_span(contract.origin.path) if is_imported else contract.name.span


def project_units(
    name: str, folder: Path, load: Callable[[Path], str | None] | None = None
) -> list[Unit]:
    """Return the versions of a workflow in the files that the pyproject.toml of a folder names.

    ``load`` returns the text of a file, which an editor may not have saved.
    """
    try:
        application = find_application(folder)
    except UsageError:
        # The pyproject.toml is invalid. That is no problem of the file that is being checked.
        return []
    units: list[Unit] = []
    for path in map(Path, application.workflows if application else ()):
        for file in rwf_files(path) if path.is_dir() else [path]:
            read_source = import_loader(file)
            # `read_source` reads from the file's folder, so it can read the file itself too. It returns None if that
            # fails.
            text = load(file.resolve()) if load else getattr(read_source(file.name), "text", None)
            # Compile only the files that may define this workflow.
            if text and re.search(rf"\bworkflow\s+{re.escape(name)}\s", text):
                units += parse_and_check(Source(str(file), text).clean(), read_source).units
    return [each for each in units if each.name == name]


def _compare(call: Call, units: Sequence[Unit], registry: Registry | None) -> list[str]:
    """Return the differences between a call and the version that it names, or the newest if it names none."""
    in_rwf = {each.version: each for each in units}
    functions = registry.workflows if registry else {}
    versions = {*in_rwf, *(version for name, version in functions if name == call.name)}
    call = replace(call, version=call.version or max(versions, default=0))
    if call.version in in_rwf:
        return differences(call, in_rwf[call.version])
    if registry and call.target in functions:
        # One Python function may serve several versions, such as 3 to 40. `declared` is that function under its own
        # number, 40.
        function = functions[call.target].declared
        # A new cluster gets that version and at most `VERSIONS_MAX` below it. A call of an even older one may work on a
        # cluster that has had it all along, but would fail on a new one.
        if call.version not in (function.version, *earlier_served.versions_of(function)):
            gap = f"a new cluster gets only the {earlier_served.VERSIONS_MAX} versions below the newest"
            return [
                Caution(f"{gap}; call version {function.version}"),
                *differences(call, registry),
            ]
        return differences(call, registry)
    # The application lacks the target, but two cases are no mistake. A cluster keeps version 1 of a `.rwf` workflow
    # after its file has moved on to version 2. And without a registry, an unknown name may be a Python workflow.
    may_be_still_deployed = call.version < max(in_rwf, default=0)
    may_be_python = not registry and not in_rwf
    if may_be_still_deployed or may_be_python:
        return []
    known_targets = [*functions, *((call.name, version) for version in in_rwf)]
    return [unknown_target(call, known_targets, "the application")]
