"""The note about permits that ended attempts still hold, because their threads cannot be stopped.

A queue allows two calls of a bank at a time, and each running attempt has one of its two *permits*. A synchronous
attempt times out, but its thread hangs in the call. It keeps its permit, since the limit would otherwise be exceeded.
The queue now seems full, although no run shows an attempt there. So each node reports such permits among its
`Symptoms`, its report on its own health, and `raftoral doctor` explains them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.interface.views import WarningView

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from raftoral.ids import NodeId
    from raftoral.runtime.monitoring.symptoms import Symptoms


def ended_permit_notes(symptoms: Mapping[NodeId, Symptoms]) -> Iterator[WarningView]:
    """Yield a note for each queue and node with such permits."""
    for node, each in sorted(symptoms.items()):
        # `run` and `activity` are those of the oldest such attempt. `*_` skips fields that a later release may add.
        for queue, count, run, activity, *_ in each.ended_permits:
            others = f", like {count - 1:,} more" if count > 1 else ""
            yield WarningView(
                "permit_held",
                "note",
                f"an attempt of {activity} in run {run} has ended, but its code still runs and holds a permit of "
                f"the queue {queue}{others}",
                f"The permit is released when that code returns. If it hangs, restart node {node} or the worker "
                "that executes it, or raise the limit with `raftoral queues set`",
                node=node,
                run=run,
            )
