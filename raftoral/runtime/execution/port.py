"""What the executor needs of the group whose runs it runs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.errors import RaftoralError
    from raftoral.ids import Index, Millis
    from raftoral.kv import Reader
    from raftoral.machines.base import Result
    from raftoral.machines.runs import Run
    from raftoral.registry.definition import Definition
    from raftoral.replay.effects.queues import Place
    from raftoral.runtime.base.sealing import Sealer
    from raftoral.runtime.queues.permits import Permit


class Port(Protocol):
    """One execution group, seen by the executor of one node.

    The caller gives the executor every event of the state that `reader` holds by then, in order.
    """

    @property
    def reader(self) -> Reader:
        """The group's applied state."""
        ...

    def submit(
        self, command: bytes, tell: Callable[[Result | RaftoralError], None], quiet: bool = False
    ) -> None:
        """Put a command on its way into the group's log, once.

        ``tell`` gets the machine's answer, or the error that says why there is none. If it is ``quiet``,
        other members may apply it up to a heartbeat later.
        """
        ...

    def now(self) -> Millis:
        """Return the group's clock, as well as this node knows it."""
        ...

    def connected(self) -> bool:
        """Return whether this node has heard from the group's leader within an election timeout."""
        ...

    def published(self) -> bool:
        """Return whether the group has applied that this node is up since its last start."""
        ...

    def supports(self, feature: str) -> bool:
        """Return whether the cluster's format allows ``feature``; see `raftoral.formats.supports`."""
        ...

    def sealer(self) -> Sealer:
        """Return the codec of the cluster; `CodecFailed` if this node does not have it."""
        ...

    def ask_permit(
        self, place: Place, since: Millis, told: Callable[[Permit, bool], None]
    ) -> Permit:
        """Have a call wait in a queue; see `raftoral.runtime.queues.permits.Permits.ask`."""
        ...

    def definition(self, run: Run) -> Definition | None:
        """Return the definition a run is pinned to; None while this node's registry is behind.

        Raises `UnknownDefinition` if it is not deployed.
        """
        ...

    def newest(self, run: Run) -> tuple[Definition | None, Index]:
        """Return what a new run would take, None for nothing, and the index of group 0 that knew it."""
        ...

    def last_revision(self, run: Run) -> tuple[Definition | None, Index]:
        """Return the newest code of the run's own version, like `newest`."""
        ...
