"""Compares the files of a deploy with the versions that the cluster already has. Nothing here changes the cluster.

Someone edits version 2 of `order`, and deploys it under the same number. Its live runs depend on the old code, so
`conflict` returns an error. Or they deploy the unchanged files of version 2 to roll version 3 back. That is allowed,
but new runs still take version 3, so `version_warnings` says so. It also warns of live runs whose code is missing.

Each workflow version in the given files is a *candidate*, and the ``new`` ones are not deployed yet. Its ``kind`` is
"python", or "rwf" for our own language. Deployed `.rwf` code is fixed. But each node imports Python code from its own
files, so such a workflow is *editable*: its function can change under its live runs.

``meaning_hash`` identifies a version's code, and a version's *share* is its percentage of the new runs.
"""

from __future__ import annotations

import shlex
from itertools import chain
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Mapping, Sequence

    from raftoral.cli.deploy.candidates import (
        Candidate,
    )
    from raftoral.client.clients import Client
    from raftoral.interface.views import DefinitionView
    from raftoral.registry.definition import Definition


Deployed: TypeAlias = "Mapping[tuple[str, int], DefinitionView]"


def version_warnings(
    http: Client,
    deployed: Deployed,
    candidates: Sequence[Candidate],
    new: Sequence[Candidate],
    editable: Container[str],
) -> Iterator[str]:
    """Yield the warnings about deployed versions: first of the ``editable`` workflows, then of the others."""
    from raftoral.interface.canary_views import skipped_versions

    # An active Python version gets no runs on a node that still has older code. Warn if that is so on the node that we
    # have asked.
    yield from skipped_versions([view for view in deployed.values() if view.name in editable])
    fixed = [view for view in deployed.values() if view.name not in editable]
    yield from _deployed_warnings(http, fixed, candidates, new)


def conflict(http: Client, deployed: Deployed, new: Definition) -> str:
    """Return the error message for a version that is deployed with different code; empty for any other."""
    from raftoral.registry.definition import (
        changed_children,
        changed_models,
        changed_parts,
        describe_changes,
        is_same_program,
    )

    view = deployed.get((new.name, new.version))
    if view is None or view.meaning_hash == new.meaning_hash:
        return ""
    old = http.definition(new.name, new.version)
    # The hashes differ, but that alone does not prove a change. For example, an earlier release may have compiled the
    # same text. So compare the code itself.
    if new.kind != old.kind:
        has_changed = True
    elif new.kind == "rwf":
        has_changed = not is_same_program(old, new)
    else:
        has_changed = bool(describe_changes(old, new))
    if has_changed:
        # The code may differ in the version of a child workflow that it calls. Name the first such call.
        for child, was, now in changed_children(old, new) if new.kind == old.kind == "rwf" else ():
            return (
                f"{new} is deployed with a call of {child} version {was}, and this file calls version {now}, so "
                f"nothing is deployed; give {new.name} a new version too"
            )
        # List what has changed. For Python, that is each unsafe change of a model (a class whose objects are stored),
        # or else the names of the changed parts. For `.rwf`, it is the changed imports.
        unsafe = [str(each) for each in changed_models(old, new) if not each.safe]
        changed = describe_changes(old, new) if new.kind == old.kind == "python" else ""
        verb = "have" if changed and len(changed_parts(old, new)) > 1 else "has"
        details = unsafe or ([f"{changed} {verb} changed"] if changed else [])
        if new.kind == old.kind == "rwf":
            from raftoral.cli.deploy.imports import changed_imports

            details += [f"its import {path} has changed" for path in changed_imports(old, new)]
        or_amend = ", or correct the old one with `raftoral amend`" if new.kind == "rwf" else ""
        return (
            f"{new} is already deployed with different code, so nothing is deployed; give this code a new "
            f"version{or_amend}" + "".join(f"\n  {line}" for line in details)
        )
    return ""


def _deployed_warnings(
    http: Client,
    deployed: Sequence[DefinitionView],
    candidates: Sequence[Candidate],
    new: Sequence[Candidate],
) -> Iterator[str]:
    """Yield warnings about versions that are already deployed. They do not block the deploy."""
    from raftoral.registry.contracts import is_mismatch

    # The `.rwf` candidates that are deployed already. For each, `missing` returns {node: why it cannot run that
    # workflow}. One such reason is a *mismatch*: the node's activities do not fit the workflow's declarations.
    old = [one.definition for one in candidates if one not in new and one.definition.kind == "rwf"]
    for definition, nodes in zip(old, http.missing(old) if old else [], strict=True):
        for node, why in nodes.items():
            if is_mismatch(why):
                yield f"{definition} does not match the activities of node {node}: {why}"
    candidate_keys = {(one.definition.name, one.definition.version) for one in candidates}
    yield from _newer_version_warnings(deployed, candidate_keys)
    # A Python candidate has no `code` if the files only describe it, and do not contain its function.
    has_registry = any(one.definition.kind == "python" and one.code for one in candidates)
    yield from _missing_code_warnings(http, deployed, candidate_keys, has_registry=has_registry)


def _newer_version_warnings(
    deployed: Sequence[DefinitionView], candidate_keys: set[tuple[str, int]]
) -> Iterator[str]:
    """Yield a warning for each version that takes new runs although the files have an older, deployed one.

    Deploying the files of version 2 again does not roll version 3 back, as a user might expect.
    """
    deployed_keys = {(view.name, view.version) for view in deployed}
    for view in deployed:
        newest = max((number for name, number in candidate_keys if name == view.name), default=0)
        if view.share and newest < view.version and (view.name, newest) in deployed_keys:
            yield (
                f"new runs of {view.name} still take version {view.version}; to return to the version in these "
                f"files: raftoral versions activate {shlex.quote(view.name)}@{newest}"
            )


def _missing_code_warnings(
    http: Client,
    deployed: Sequence[DefinitionView],
    candidate_keys: set[tuple[str, int]],
    *,
    has_registry: bool,
) -> Iterator[str]:
    """Yield a warning for each Python version with live runs whose code is not in the files.

    Such runs *park*, that is, they stop until a node has their code. ``has_registry`` says that the files include
    Python functions.
    """
    from raftoral.cli.runs.compatibility import LIVE_STATUSES

    for view in deployed:
        name, version = view.name, view.version
        if view.kind != "python" or (name, version) in candidate_keys:
            continue
        versions_in_files = [number for other, number in candidate_keys if other == name]
        # The files have neither this workflow nor any Python function, so they do not show which code the nodes will
        # have.
        if not (has_registry or versions_in_files):
            continue
        pages = (http.list(status, name, limit=1, version=version) for status in LIVE_STATUSES)
        example = next(chain.from_iterable(pages), None)
        if example is None:
            continue
        # For each node, why it cannot run this version; empty if it can.
        missing_by_node = http.missing([http.definition(name, version)])[0]
        if all(missing_by_node.values()):
            problem = "no node has its code, so they are parked"
        elif has_registry:
            problem = "its code is not in these files, so they park once no node has it"
        else:
            # Some node has the code, and these files do not show that it will go away.
            continue
        newer = max(versions_in_files, default="VERSION")
        yield (
            f"{name} version {version} has live runs, such as {example.id}, and {problem}. Keep it in "
            f"the Registry, or migrate them: `raftoral migrate {shlex.quote(name)} --from {version} --to {newer}`"
        )
