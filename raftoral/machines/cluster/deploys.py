"""Applies the commands that deploy, amend and retire the versions of workflows.

These functions run in the state machine of group 0, the Raft group with the cluster's metadata. The rules are those of
`raftoral.registry.catalog_changes`. This module decodes each command, and returns its result for the proposer and
its events for the node that applies it. A version reaches the catalog in one of two ways:

- `deploy`: a node starts with version 2 of ``order`` in its code, while its peers still have version 1. Version 2 is
  stored as a *draft*, on which no run starts until enough nodes have the code.
- `deploy_all`: a user deploys several definitions at once, possibly for only a percentage of the new runs.

A version's *standing* is its state (draft, active, retiring or removed), with that percentage and who has set it.
`set_standing` changes it. Two commands change a version's code and keep its number: `amend` replaces the stored
definition, and `accept_code` lets one node run an edited Python function.

In each function, ``txn`` is the group's state, ``index`` the command's position in the Raft log, and ``now`` its time.
The cluster's *format* is a number that says which features the releases of all its nodes have. Replicas must not
diverge, so a feature is used only once the format `supports` it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from raftoral.errors import CorruptionError, UsageError
from raftoral.formats import supports
from raftoral.machines import results
from raftoral.machines.base import ok_result, refused_result
from raftoral.machines.cluster import management
from raftoral.machines.cluster.management import (
    Amended,
    Deployed,
    Event,
    Result,
)
from raftoral.registry import accepted, catalog, catalog_changes
from raftoral.registry.definition import Definition

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.ids import Index, Millis
    from raftoral.kv import Transaction
    from raftoral.machines import commands


def accept_code(txn: Transaction, code: commands.AcceptCode) -> tuple[Result, Sequence[Event]]:
    """Record that a node may execute a Python workflow that was edited without a new version number.

    The node has checked that the live runs replay on that code. Nothing is recorded for a node that has left.
    """
    present = [each.id for each in management.nodes(txn)]
    if code.node in present:
        # Node ids only grow, so `last_node` shows later which nodes have joined after this code was accepted.
        # ``is_forced`` means that the replay check failed, and an operator overrode it. ``is_added`` means that the
        # application deployed the code while the node was already running. ``digest`` identifies the code.
        record = accepted.Accepted(
            is_forced=code.is_forced, last_node=max(present), is_added=code.is_added
        )
        accepted.add(txn, code.name, code.digest, code.node, record)
        # Also keep the source text of the function, and of the functions, classes and constants that it uses
        # (``helpers``). One function may serve several versions: those from ``since`` to ``version``.
        source = accepted.Source(code.since, code.version, code.source, code.helpers)
        accepted.put_source(txn, code.name, source)
    return ok_result(), ()


def amend(
    txn: Transaction, index: Index, data: bytes, instead_of: str
) -> tuple[Result, Sequence[Event]]:
    """Replace a deployed version's code with the definition in ``data``, if its code hash is ``instead_of``."""
    definition = _definition(data)
    # The catalog keeps replaced `.rwf` code as a *revision*, unless some node may have a release that does not.
    keeps_old_code = supports(management.cluster_format(txn), "revisions")
    # The proposer has checked the new code against the code with the hash ``instead_of``. If another amendment has come
    # in between, that check is void, and this one is refused.
    changed, refusal = catalog_changes.amend(txn, definition, instead_of, keep=keeps_old_code)
    if refusal:
        return refused_result("definition_refused", refusal), ()
    events = (Amended(definition),) if changed else ()
    return ok_result(*results.Deployment(changed, log_index=index)), events


def _definition(data: bytes) -> Definition:
    """Decode a command's definition. Bad bytes are the proposer's mistake, and no corruption of this node's data."""
    try:
        return Definition.decode(data)
    except CorruptionError as error:
        raise UsageError(str(error)) from None


def deploy(
    txn: Transaction, index: Index, now: Millis, data: bytes
) -> tuple[Result, Sequence[Event]]:
    """Add a definition on behalf of a node that has its code.

    New runs keep using the previous version until other nodes have the code too. Otherwise, if this node died, no
    node could continue a run of the new version.
    """
    definition = _definition(data)
    standing = catalog.Standing()
    # Older releases know no drafts. While the cluster has their format, a version gets the default standing above,
    # which is active.
    if supports(management.cluster_format(txn), "standing"):
        current = catalog.for_new_runs(txn, definition.name)
        # Without an older active version, new runs would have nothing else to start on.
        replaces_current = current is not None and current.version < definition.version
        # Each node must have a Python workflow in its own code, whereas the catalog holds all of a `.rwf` workflow.
        needs_code = definition.kind == "python"
        # A node that is alone, apart from those that are leaving, has no peer to wait for.
        is_draft = needs_code and replaces_current and len(management.staying_nodes(txn)) > 1
        standing = catalog.Standing(catalog.DRAFT if is_draft else catalog.ACTIVE, now)
    added, refusal = catalog_changes.add(txn, definition, standing)
    if refusal:
        return refused_result("definition_refused", refusal), ()
    if standing.state == catalog.ACTIVE:
        # Suppose that a user has deployed this Python version with `deploy_all`, before any node had its code. The
        # catalog then has it as a draft already, and `enact` activates that. It leaves a version in any other state
        # alone.
        catalog_changes.enact(txn, definition.name, definition.version, now)
    events = (Deployed(definition),) if added else ()
    return ok_result(*results.Deployment(added, log_index=index)), events


def deploy_all(
    txn: Transaction, index: Index, now: Millis, command: commands.DeployAll
) -> tuple[Result, Sequence[Event]]:
    """Add all definitions of one deploy, or none."""
    # Before it proposes version 2, the deployer may replay the runs of version 1 on it. ``checked_against`` then has
    # the code hash of version 1, so that the catalog can refuse if other code was deployed meanwhile. ``checks`` has a
    # summary of that replay. Each list has one item for each definition, or is empty.
    if command.checked_against and len(command.definitions) != len(command.checked_against):
        raise UsageError("either all definitions were checked against what is deployed, or none")
    # A version that gets only ``percent`` of the new runs is on trial. ``limit``, if set, is the failure rate at which
    # it is rolled back.
    standing = catalog.Standing(
        at=now, by=command.by, note=command.note, percent=command.percent, limit=command.limit or ()
    )
    added, refusal = catalog_changes.add_all(
        txn,
        [*map(_definition, command.definitions)],
        command.checked_against,
        standing,
        command.checks,
    )
    if refusal:
        return refused_result("definition_refused", refusal), ()
    versions = [[each.name, each.version] for each in added]
    return ok_result(*results.Deployment(versions, log_index=index)), [*map(Deployed, added)]


def set_standing(
    txn: Transaction, now: Millis, command: commands.SetStanding
) -> tuple[Result, Sequence[Event]]:
    """Set a version's state (draft, active, retiring or removed), and its share of the new runs."""
    if command.state not in catalog.STATES:
        raise UsageError(f"a version is {', '.join(catalog.STATES)}, not {command.state!r:.20}")
    state = cast("catalog.State", command.state)
    new = catalog.Standing(
        state,
        at=now,
        by=command.by,
        note=command.note,
        percent=command.percent,
        limit=command.limit or (),
    )
    refusal = catalog_changes.set_state(txn, command.name, command.version, new)
    return (refused_result("definition_refused", refusal) if refusal else ok_result()), ()
