"""Adds and retires stand-ins, and clears them away when a release needs their number.

A Python function serves versions 1 to 3 of `invoice`, and a `.rwf` workflow calls ``invoice@2``. A new cluster would
only ever get version 3, so that call would find nothing. The deploy therefore adds versions 1 and 2 as *stand-ins*:
placeholders that are *retired*, which means that they take no new runs unless a start names them. The hash of a
stand-in depends only on its name and number (`raftoral.registry.earlier_served`).

Stand-ins need no commands of their own. Each is added as a *draft*, a version that takes no runs yet, and a second
command retires it. If the node dies between the two, the leader of group 0 retires the draft, and never activates it
(`raftoral.runtime.definitions.drafts`).

Later, real code may be released under a stand-in's number. The *catalog* of versions, which Raft group 0 stores, has
two rules against that: version numbers only grow, and a removed number can be used again only by the code that had it.
To release version 1 in a cluster that has only the stand-ins 1 and 2, `StandIns.make_room` takes three steps:

    remove stand-in 2                  no higher number is left
    give stand-in 1 the new code       the number 1 belongs to that code
    remove it too                      the deploy can add version 1 as usual

A number is *unreleased* if only a stand-in has had it. The catalog stores a note with a version's state, and `NOTE` is
the one that marks a stand-in. ``topology`` is this node's replica of group 0, and a ``meaning_hash`` is the hash of a
version's code.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from raftoral.errors import DefinitionRefused
from raftoral.ids import MANAGEMENT
from raftoral.machines.commands import AmendVersion, DeployAll, SetStanding
from raftoral.registry import catalog, catalog_changes
from raftoral.registry.canary import ALL, Share
from raftoral.registry.definition import Definition, Interface
from raftoral.registry.earlier_served import NOTE, is_stand_in, is_unreleased, released_versions

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Sequence

    from raftoral.kv import Reader
    from raftoral.runtime.base.routing import Routing


def retirements(topology: Reader) -> list[bytes]:
    """Return the commands that retire the stand-ins among the drafts."""
    return [
        # `SetStanding` is the command that changes a version's state.
        SetStanding(each.name, each.version, catalog.RETIRING, by="", note=NOTE).encode()
        for each in catalog.drafts(topology)
        if is_unreleased(topology, each.name, each.version)
    ]


class StandIns:
    """One node's changes to stand-ins. Call all methods on the node's loop."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self.set_state: Callable[[str, int, str, Share, str, str], Awaitable[None]] | None = None
        """As `Versions.set_state`, which refuses to remove a version that has runs."""

    def can_add(self, stand_in: Definition) -> bool:
        """Return whether the catalog lacks a stand-in, and would accept it."""
        topology, name = self._routing.topology, stand_in.name
        state = catalog.state_of(topology, name, stand_in.version)
        # The catalog's two rules: a removed number is only for the code that had it, and numbers only grow.
        if state.state == catalog.REMOVED and state.meaning_hash != stand_in.meaning_hash:
            return False
        highest = max(catalog.version_numbers(topology, name), default=0)
        return stand_in.version > highest

    async def add(self, stand_ins: Iterable[Definition]) -> None:
        """Add the stand-ins of one workflow as drafts, unless another node has just deployed a version of it."""
        if new := [*filter(self.can_add, stand_ins)]:
            # The command names the version that new runs take now. It is refused if a concurrent deploy changes that.
            current = catalog.for_new_runs(self._routing.topology, new[0].name)
            expected = [current.meaning_hash if current else ""] * len(new)
            encoded = [each.encode() for each in new]
            command = DeployAll(encoded, checked_against=expected, by="", note=NOTE)
            with suppress(DefinitionRefused):
                await self._routing.propose(MANAGEMENT, command.encode())

    def in_order(self, command: DeployAll, definitions: Sequence[Definition]) -> DeployAll:
        """Return a deploy with its ``definitions`` in ascending order, without the stand-ins that cannot be added."""
        # The catalog takes version numbers only in ascending order, so the stand-ins 1 and 2 must precede version 3.
        # Work with the indexes into ``definitions``, since the command has parallel lists.
        kept = [
            at for at, each in enumerate(definitions) if not is_stand_in(each) or self.can_add(each)
        ]
        kept.sort(key=lambda at: definitions[at].version)
        # A deploy may first replay existing runs on the new code. For each definition, `checks` then has a summary of
        # that, and `checked_against` the hash of the code that those runs were on. Both are empty otherwise.
        checks, checked = dict(enumerate(command.checks)), dict(enumerate(command.checked_against))
        return replace(
            command,
            definitions=[command.definitions[at] for at in kept],
            checked_against=[checked[at] for at in kept if at in checked],
            checks=[checks.get(at, "") for at in kept],
        )

    async def retire_drafts(self) -> None:
        """Retire the stand-ins that are still drafts."""
        commands = retirements(self._routing.topology)
        await asyncio.gather(*(self._routing.propose(MANAGEMENT, each) for each in commands))

    async def make_room(self, new: Definition, share: Share = ALL) -> None:
        """Let a release be deployed as if the stand-ins of its own and of higher numbers had never existed.

        ``share`` is the percentage of new runs that the release is to get, and its failure limit.
        After a crash, the next deploy continues. Raises `DefinitionRefused` if a later version is released.
        """
        topology, name = self._routing.topology, new.name
        if is_stand_in(new):
            return
        has_stand_in = is_unreleased(topology, name, new.version)
        # `released_versions` yields the numbers that real code has, newest first. Suppose that real code has version 3,
        # and ``new`` is version 2. Numbers only grow, so removing stand-ins would not help. If 2 is a stand-in, refuse.
        # Otherwise no stand-in is in the way, and the deploy's usual checks decide.
        if (newest := next(released_versions(topology, name), 0)) >= new.version:
            if has_stand_in:
                raise DefinitionRefused(catalog_changes.older_refusal(new, newest))
            return
        # The highest comes first.
        later = [each for each in catalog.version_numbers(topology, name) if each > new.version]
        with suppress(DefinitionRefused):  # A stand-in with runs stays, and so do those below it.
            for version in later:
                if is_unreleased(topology, name, version):
                    await self._remove(name, version)
        if has_stand_in:
            # The catalog refuses if another node has freed the number first.
            with suppress(DefinitionRefused):
                await self._free_number(new, share)

    async def _free_number(self, new: Definition, share: Share) -> None:
        """Give a stand-in the code of ``new`` and remove it, since only the removed code may have its number again."""
        topology, name, version = self._routing.topology, new.name, new.version
        state = catalog.state_of(topology, name, version)
        # Suppose that stand-in 2 was removed to make room for version 1, and now version 2 is released. The number 2
        # still belongs to the stand-in's hash. So add the stand-in again, and then go on as usual.
        if state.state == catalog.REMOVED and state.meaning_hash != new.meaning_hash:
            empty = Interface().encode()
            # Only its name, number and hash matter, so its other fields are empty.
            await self.add([Definition(name, version, "python", state.meaning_hash, "", "", empty)])
        await self.retire_drafts()
        # Each of the next steps reads the catalog again, since another node may be taking them too. First give the
        # stand-in the new code.
        if (old := catalog.find(topology, name, version)) and is_unreleased(
            topology, name, version
        ):
            await self._routing.propose(
                MANAGEMENT, AmendVersion(new.encode(), old.meaning_hash).encode()
            )
        # Then remove it, if all higher stand-ins are gone.
        highest = max(catalog.version_numbers(topology, name), default=None)
        if highest == version and is_unreleased(topology, name, version):
            with suppress(DefinitionRefused):
                await self._remove(name, version)
        # The stand-in could not be removed, because it or a higher stand-in has runs. It has the new code by now, so
        # activate it as the release.
        if catalog.find(topology, name, version) and is_unreleased(topology, name, version):
            command = SetStanding(
                name, version, catalog.ACTIVE, by="", percent=share.percent, limit=[*share.limit]
            )
            await self._routing.propose(MANAGEMENT, command.encode())

    async def _remove(self, name: str, version: int) -> None:
        assert self.set_state is not None, "the engine sets it before it deploys"
        # `ALL` is the default share, "" names no author, and `NOTE` keeps the number marked as a stand-in's.
        await self.set_state(name, version, catalog.REMOVED, ALL, "", NOTE)
