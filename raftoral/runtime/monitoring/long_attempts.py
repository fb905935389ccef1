"""The note about attempts that may hang: they have run for long, and no limit would end them.

An activity reads from a socket whose peer has vanished, and its step has no timeout. Nothing fails, so the run would
look busy forever. Each node therefore reports such attempts of its runs among its `Symptoms`, its report on its own
health, and `raftoral doctor` names the oldest.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Any, Final

from raftoral.interface.views import WarningView

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from raftoral.ids import NodeId
    from raftoral.runtime.execution.activities.attempt import Attempt
    from raftoral.runtime.monitoring.symptoms import Symptoms

LONG_S: Final = 3_600


def long_attempt_row(attempts: Iterable[Attempt], now: float) -> list[Any]:
    """Return ``[count, run of the oldest, its activity]`` for the attempts that may hang; ``[]`` if there is none.

    Those have shown no sign of life for `LONG_S`, and have neither a timeout (``within``) nor a required heartbeat.
    """
    # `beaten_at` is the time of the attempt's last heartbeat, or of its creation. `begun_at` is None until it runs.
    found = [
        (each.begun_at, each.context.run_id, each.effect.call.activity)
        for each in attempts
        if each.begun_at is not None
        and now - max(each.begun_at, each.context.pulse.beaten_at) > LONG_S
        and each.effect.options.within is None
        and each.effect.options.heartbeat is None
    ]
    if not found:
        return []
    _, run_id, activity = min(found)
    return [len(found), run_id, activity]


def long_attempt_notes(symptoms: Mapping[NodeId, Symptoms]) -> Iterator[WarningView]:
    """Yield a note for each node that reports such attempts."""
    for node, each in sorted(symptoms.items()):
        if each.long_attempts:
            count, run, activity, *_ = each.long_attempts
            others = f", like {count - 1:,} more of node {node}" if count > 1 else ""
            yield WarningView(
                "attempt_long",
                "note",
                f"an attempt of {activity} in run {run} has run for over an hour without a timeout or a "
                f"heartbeat{others}",
                f"`raftoral show {shlex.quote(run)}` shows the step. If it hangs, restart the process that "
                "executes it. Give the step a `timeout`, so that such an attempt ends by itself",
                node=node,
                run=run,
            )
