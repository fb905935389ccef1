"""Turns the nodes' notes about the application's databases into findings of `raftoral doctor`.

A note says, for example, that a table lacks committed rows (`raftoral.runtime.transactions.database_notes`). Each node
sends its notes to its peers among its `Symptoms`, the report on its own health. Nodes that share a database make the
same notes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.interface.views import WarningView
from raftoral.runtime.transactions.database_notes import WARNINGS

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftoral.ids import NodeId
    from raftoral.runtime.monitoring.symptoms import Symptoms


def database_warnings(symptoms: Mapping[NodeId, Symptoms]) -> list[WarningView]:
    """Return each note once, however many nodes have it."""
    notes = {tuple(row) for each in symptoms.values() for row in each.notes}
    return [
        WarningView(code, "warning" if code in WARNINGS else "note", text, hint)
        for code, text, hint, *_ in sorted(notes)
    ]
