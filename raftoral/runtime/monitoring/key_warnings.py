"""The health check for encryption keys: warns of each node that lacks a key which it needs.

An operator adds a key to the key files of nodes 1 and 2, and forgets node 3. The cluster then keeps encrypting with the
old key, although the operator believes that it was replaced. `check_keys` returns `key_waiting` for node 3. If a node
lacks a key that is in use already, runs encrypted with it cannot continue there, which is the error `key_missing`.

A *storage-only* node votes, but executes no runs, and so needs no keys.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.interface.views import WarningView
from raftoral.machines.cluster import encryption_keys
from raftoral.runtime.monitoring.cluster_snapshot import ClusterSnapshot, node_name

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from raftoral.interface.views import NodeView


_MERGE_KEYS_HINT: Final = (
    "On that node, run `raftoral keys merge FILE OTHER` with its key file and a copy of one that has the key. "
    "Do not replace its file: it may have keys that the other one lacks"
)
_RESTORE_KEYS_HINT: Final = (
    "Check that the file exists and that the node's user may read it. If it is damaged or from another `raftoral keys "
    "create`, move it aside and copy the key file of another node, or a backup, to its place; no restart is needed"
)


def check_keys(cluster: ClusterSnapshot) -> Iterator[WarningView]:
    """Warn of active keys that a node lacks, and of new keys that a node has not reported yet.

    A node reports the ids of its keys and their ``source``: a key file, a codec of the application, or none. A *codec*
    is the application's own code for encryption. A new key becomes *active*, and is used to encrypt, only after the
    nodes have reported it.
    """
    reports = {int(node): report for node, report in cluster.key_reports.items()}
    pending_keys = _pending_keys(cluster, reports.values())
    no_codec = all(each.source == encryption_keys.NONE for each in reports.values())
    # Suppose that node 3 reports the source `NONE`. It was probably started without --encryption, which is an error.
    # But it may be meant only to vote, without being marked storage-only. So it is excused, except in two cases:
    #   - Every report says `NONE` (`no_codec`), so no other node could execute the encrypted runs.
    #   - Some node is marked storage-only, so a node without that mark is meant to execute runs.
    all_need_keys = no_codec or any(each.storage_only for each in cluster.nodes)
    for node in cluster.nodes:
        report = reports.get(node.id)
        if report is None:
            yield from _waiting_keys(node, pending_keys)
            continue
        has_file = report.source == encryption_keys.FILE
        lacks_option = all_need_keys and report.source == encryption_keys.NONE
        # Skip a storage-only node, which executes no runs; a node with a codec, whose keys cannot be checked; and a
        # node that is excused above.
        if node.storage_only or not (has_file or lacks_option):
            continue
        if has_file and not report.ids:
            # A usable key file has at least one key.
            text = f"{node_name(node)} cannot use its key file; encrypted runs cannot continue on that node"
            yield WarningView("key_missing", "error", text, _RESTORE_KEYS_HINT, node=node.id)
            continue
        missing = [key for key in cluster.active_keys if key not in report.ids]
        yield from _missing_keys(node, missing, lacks_option=lacks_option)
        yield from _waiting_keys(node, pending_keys.difference(report.ids))


def _pending_keys(
    cluster: ClusterSnapshot, reports: Collection[encryption_keys.Report]
) -> set[bytes]:
    """Return the keys that are not active yet, and that only some nodes have reported."""
    has_all_reports = len(reports) == len(cluster.nodes)
    on_all_nodes = encryption_keys.common_ids(reports) if has_all_reports else set()
    return {key for each in reports for key in each.ids} - on_all_nodes - {*cluster.active_keys}


def _missing_keys(
    node: NodeView, keys: list[bytes], *, lacks_option: bool
) -> Iterator[WarningView]:
    """Warn of the active ``keys`` that a node lacks, if there are any."""
    if not keys:
        return
    text = f"{node_name(node)} lacks {_key_names(keys)}; runs encrypted with it cannot continue on that node"
    hint = (
        "Start it with --encryption and the cluster's key file"
        if lacks_option
        else _MERGE_KEYS_HINT
    )
    yield WarningView("key_missing", "error", text, hint, node=node.id)


def _waiting_keys(node: NodeView, keys: set[bytes]) -> Iterator[WarningView]:
    """Warn of the new ``keys`` that a node has not reported yet, if there are any."""
    if not keys:
        return
    text = f"the new {_key_names(sorted(keys))} cannot be used for encryption until {node_name(node)} has reported it"
    hint = _MERGE_KEYS_HINT if node.alive else f"Start that node, or remove it. {_MERGE_KEYS_HINT}"
    yield WarningView("key_waiting", "warning", text, hint, node=node.id)


def _key_names(ids: Sequence[bytes]) -> str:
    return f"key {' and key '.join(each.hex() for each in ids)}"
