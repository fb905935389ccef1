"""Keeps a script that is started again from doing its work twice.

A script calls ``node.run(newsletter, issue)`` without an id, and crashes at a typo. Its run stays stored, unfinished.
Once the typo is fixed, the script is started again, and its node continues that run. But the script also repeats its
call, which would start a second run: every mail is sent twice.

So if a node is the only one of its cluster, it notes its unfinished runs when it starts, before any of them can end. It
refuses the first call with the same workflow and input, and names the run. A later equal call is accepted, since a
server may well mean to repeat its work. `Node.start`, which does not wait for the result, only gets a warning.

Runs are spread over several Raft *groups*, each with its own log and state.
"""

from __future__ import annotations

import json
from contextlib import suppress
from datetime import datetime
from itertools import islice
from typing import TYPE_CHECKING, Final

from raftoral.codec import unpack_trusted
from raftoral.errors import RaftoralError, RunConflict
from raftoral.machines import deduplication
from raftoral.machines.cluster import management
from raftoral.machines.records import runs
from raftoral.machines.starts import id_conflicts
from raftoral.runtime.control.conflicts import first_event
from raftoral.values.tagged import DEFAULTS, outer_tag

if TYPE_CHECKING:
    from raftoral.ids import GroupId, RunId
    from raftoral.interface.operations.runs import Start
    from raftoral.machines.commands import StartRun
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.history.histories import Histories

RUNS_MAX: Final = 10_000
"""How many runs are read when the node starts. A script is unlikely to have more, and further ones are not noted."""


class EarlierRuns:
    """The runs that were unfinished when this node started. All methods must be called on the node's loop."""

    def __init__(self, routing: Routing, histories: Histories) -> None:
        self._routing = routing
        self._histories = histories
        self._unread: dict[GroupId, int] = {}
        """The groups that have yet to apply the log that they started with, each with its last index."""
        self._ids: dict[str, dict[bytes | str, list[RunId]]] = {}
        """The ids of the unfinished runs, such as ``{"newsletter": {digest of the input: [run id]}}``.

        An input has up to two digests, as it is stored and as it was sent. Both keys refer to the same list.
        """
        self._room = RUNS_MAX
        """How many more runs may be read."""

    def on_start(self, last_indexes: dict[GroupId, int]) -> None:
        """Note the runs of the stored groups. ``last_indexes`` has the index at which each group's log ends.

        After a crash, the latest starts and ends of runs are only in the log. So a group is read once it has applied
        that index.
        """
        if self._is_alone():
            self._unread = last_indexes
            for group in [*last_indexes]:
                self.on_applied(group, self._routing.applied(group))

    def on_applied(self, group: GroupId, index: int) -> None:
        """Note the runs of a group, if it has just applied the last entry from before this start."""
        if group not in self._unread or index < self._unread[group]:
            return
        del self._unread[group]
        state = self._routing.state(group)
        for run_id in [*islice(runs.live_ids(state), self._room)]:
            self._room -= 1
            # A run with a `parent` belongs to another run or to a schedule, and not to the script. A cancelled run is
            # not meant to finish.
            run = runs.find(state, run_id)
            if run is None or run.parent or run.cancel_asked:
                continue
            by_input = self._ids.setdefault(run.name, {})
            ids = by_input.setdefault(run.input_hash, [])
            ids.append(run_id)
            # Suppose that the fix adds a parameter with a default. The same call then has another stored input. So also
            # file the run under the digest of the input as the caller sent it. That is a part of the digest of the
            # whole start, which is stored in `run.request`. It is empty for the runs of older releases.
            _, start_digest = runs.split_start(run.request)
            if sent := deduplication.input_digest(start_digest):
                by_input.setdefault(sent, ids)

    def _is_alone(self) -> bool:
        return len([*management.nodes(self._routing.topology)]) == 1

    async def check(self, op: Start, command: StartRun) -> None:
        """Check a start whose caller has given no id against the runs that were unfinished when this node started.

        ``op`` is the caller's request, and ``command`` the log entry that would carry it out, with a generated id.
        If workflow and input are equal, the first `Node.run` raises `RunConflict`. A `Node.start` only gets a warning.
        """
        # A script calls this right after the start, when some groups may not have been read yet. `barrier` waits until
        # a group has applied its log, which makes `on_applied` note its runs.
        for group in [*self._unread]:
            await self._routing.barrier(group)
        ids = self._ids_with_input_of(command)
        if not ids:
            return
        # A client is sending the earlier run's own start again, as after a lost response. That starts no second run.
        if command.run_id in ids:
            return
        # Other nodes have joined since the start, so this is a cluster and no script.
        if not self._is_alone():
            return
        # The digests ignore classes and time zones, so `Refund(500)` has found the runs of `Charge(500)` too.
        equal = [each for each in [*ids] if not await self._has_other_types(each, command.input)]
        # During those awaits, a concurrent call may have been refused, which removes its runs from `ids` (see below).
        if not ids:
            return
        if not equal:
            # This is probably other work, so it may start. But the fix may just have renamed a class, and then the work
            # is repeated. So `screening.warn` sends the caller a warning that names the run.
            op.screening.warn(
                [
                    f"run {ids[0]} was unfinished when this node started, and its input differs only in a class or a "
                    "time zone. Unless it was stopped, it continues beside this one"
                ]
            )
            return
        quoted = json.dumps(equal[0], ensure_ascii=False)
        others = f", and so were {len(equal) - 1:,} more" if len(equal) > 1 else ""
        problem = (
            f"run {equal[0]} has the same workflow and input, and was unfinished when this node started{others}. "
            "Unless it was stopped, such a run continues by itself, so"
        )
        result = f"To get its result, add `id={quoted}` to this call"
        # `Node.run` sets this flag. Any other start goes ahead, with a warning.
        waits_for_result = op.awaits_new_id
        if not waits_for_result:
            op.screening.warn([f"{problem} this start without an id repeats its work. {result}"])
            return
        # Forget these runs, so that the next equal call is accepted. The list is changed in place, since `_ids` may
        # have it under two digests.
        refused_for = {*equal}
        ids[:] = [each for each in ids if each not in refused_for]
        # A caller that may not read the data of runs gets errors without the text that they quote. `quoting("")` says
        # that this one quotes none.
        raise RunConflict(
            f"{problem} another would repeat its work. {result}. To start another all the same, pass a new `id`"
        ).quoting("")

    def _ids_with_input_of(self, command: StartRun) -> list[RunId] | None:
        """Return the list in `_ids` for the workflow and the input of a start. It is that list itself, not a copy."""
        if not (by_input := self._ids.get(command.name)):
            return None
        # Try both digests: of the input as the caller has sent it, and as it would be stored.
        as_sent = deduplication.input_digest(command.sent)
        return by_input.get(as_sent) or by_input.get(id_conflicts.input_hash(command))

    async def _has_other_types(self, run_id: RunId, given: bytes) -> bool:
        """Return whether a run's input has other classes or zones than ``given``. False if it cannot be read."""
        with suppress(RaftoralError):
            started = await first_event(self._routing, self._histories, run_id)
            return started is not None and _differs_in_type(started.input, unpack_trusted(given))
        return False


def _differs_in_type(old: object, new: object) -> bool:
    """Return whether two stored values have another class or time zone in a place that both have.

    Values are not compared. A fix may change a default or a validator, and the script's call still means the same work.
    It may also add an annotation, which turns plain data into an object.
    """
    # A stored value's *tag* names its Python class, and plain data has none. A tag that starts with `DEFAULTS` names no
    # class: it lists the arguments that have their defaults.
    tags = {tag for tag in map(outer_tag, (old, new)) if tag and not tag.startswith(DEFAULTS)}
    if len(tags) > 1:
        return True
    if isinstance(old, dict) and isinstance(new, dict):
        return any(_differs_in_type(old[key], new[key]) for key in old.keys() & new.keys())
    if isinstance(old, list) and isinstance(new, list):
        return any(map(_differs_in_type, old, new))
    if isinstance(old, datetime) and isinstance(new, datetime):
        # `extra` has the name of the zone.
        zones = [(each.utcoffset(), getattr(each, "extra", None)) for each in (old, new)]
        return zones[0] != zones[1]
    return False
