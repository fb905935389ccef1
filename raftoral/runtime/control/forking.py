"""Lets a run go on from an earlier place: the same one after it failed, or another one beside it.

Owns no history: what is kept of it is decided by the machine (`raftoral.machines.generations`).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftoral.ids import MANAGEMENT, Index, Position, RunId, Version
from raftoral.machines import runs
from raftoral.machines.commands import Adopt, RetryRun

if TYPE_CHECKING:
    from raftoral.runtime.control.starts import Starts
    from raftoral.runtime.history.histories import Histories
    from raftoral.runtime.visibility.lookup import Lookup


@dataclass(frozen=True, slots=True)
class Forking:
    """The retries and forks of one node."""

    lookup: Lookup
    histories: Histories
    starts: Starts

    async def retry(self, run_id: str, generation: int | None, new_keys: bool, by: str = "") -> int:
        """Let a run that ended and did not complete go on; return the generation that does.

        ``generation`` is the one that failed: repeated, a retry of it changes nothing more. None is
        the one there is now. With ``new_keys`` no attempt has an idempotency key that was used before.
        """
        chosen = runs.check_known_id(run_id)
        if generation is None:
            generation = (await self.lookup.show(chosen)).generation
        routing = self.starts.routing
        routing.check_room(routing.group_of(chosen))
        command = RetryRun(chosen, generation, new_keys).encode()
        result = await routing.say(chosen, command, by)
        return int(result[2])

    async def fork(self, source_id: str, position: int, run_id: str, version: int | None) -> RunId:
        """Begin a run with the first ``position`` events of another one; return its id.

        It goes on under the same version, or under another one that fits those events.
        """
        source, events, times = await self.histories.beginning(source_id, position)
        definition = await self.starts.definitions.find(source.name, version or source.version)
        chosen = runs.check_run_id(run_id)
        routing = self.starts.routing
        routing.check_room(routing.group_of(chosen))
        command = Adopt(
            chosen,
            RunId(source.id),
            Position(position),
            source.generation,
            definition.name,
            Version(definition.version),
            definition.meaning_hash,
            Index(routing.applied(MANAGEMENT)),
            events,
            self.starts.loader.search(definition),
            [*times],
            *self.starts.retention(definition),
        )
        await routing.propose(routing.group_of(chosen), command.encode())
        return chosen
