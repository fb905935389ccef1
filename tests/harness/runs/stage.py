"""What the player needs of the place where a story happens."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from raftoral import Registry
    from raftoral.interface.facade import Calls


class Stage(Protocol):
    """A node or a cluster, with its clock and its event loop. It serves one story."""

    node: Calls
    """The public calls. They are used only while the stage is started."""
    slack_ms: int
    """How far apart two times may be that the laws treat as the same."""

    def run(self, main: Coroutine[Any, Any, None]) -> list[str]:
        """Run ``main`` on the stage's loop, then discard the stage. Return the errors that escaped to the loop."""
        ...

    def now(self) -> int:
        """Return the wall time in milliseconds since 1970. May be called from any thread."""
        ...

    def block(self, seconds: float) -> None:
        """Sleep in the thread of a plain activity."""
        ...

    async def start(self, registry: Registry, **settings: Any) -> None:
        """Start with these arguments of `Node`, on the data that earlier starts have left."""
        ...

    async def stop(self, *, crash: bool) -> None:
        """Stop gracefully, or crash and lose what is not synced."""
        ...

    def stored(self) -> bytes:
        """Return the bytes on the disk."""
        ...
