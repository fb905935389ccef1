"""What one attempt of an activity knows of the parts that earlier attempts have done.

Owns the names of parts and the results that are settled. Nothing here is replayed: the code of an activity
may take another way each time. It gets the parts that it asks for by name; the others lie idle.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Final, TypeAlias, cast

from raftoral.errors import LimitExceeded, RaftoralError, UsageError
from raftoral.replay.history import Remembered, decode, is_inside

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping
    from concurrent.futures import Future

    from raftoral.values import Value

Settling: TypeAlias = "Callable[[str, Value], Future[None]]"

NAME_LENGTH_MAX: Final = 2_000
REDO_MAX: Final = 100


class Memory:
    """The settled parts of one step, and the way to settle another one. Used from any thread.

    ``known`` has their events by name. ``settle`` has the result of a part settled: its future is done once
    a majority has it. ``refusal`` says why no part can be settled now.
    """

    __slots__ = (
        "_in_hand",
        "_known",
        "_named",
        "redo",
        "refusal",
        "settle",
        "tries",
        "under_way",
        "unreadable",
    )

    def __init__(
        self,
        known: Mapping[str, bytes] | None = None,
        refusal: RaftoralError | None = None,
        tries: int = 1,
    ) -> None:
        self.refusal = refusal
        self.tries = tries
        """How many attempts there were since the last part was settled, this one included."""
        self.settle: Settling | None = None
        self.unreadable = ""
        """Why the code cannot read a settled part. If the attempt fails then, its run is parked instead."""
        self.redo: dict[str, None] = {}
        """The parts that the next attempt does again, if this one fails."""
        self.under_way: set[str] = set()
        """The names that `claim_next` gives numbers to, while one of them is in use."""
        self._in_hand: set[str] = set()
        self._known = known or {}
        self._named: set[str] = set()

    def claim(self, part: str) -> None:
        """Take a name for a part of this attempt; `UsageError` if it is taken, or cannot be one."""
        if not part.isprintable() or len(part) > NAME_LENGTH_MAX or "" in part.split("/"):
            raise UsageError(
                f"{part!r:.60} cannot be the name of a part: use 1 to {NAME_LENGTH_MAX} printable characters"
            )
        if part in self._named:
            raise UsageError(
                f"this attempt has two parts called `{part}`, and the next one could not tell them apart. "
                "Put into the name what differs: `remember(f'page-{url}', ...)`"
            )
        self._named.add(part)

    def claim_next(self, part: str) -> str:
        """Take ``part``, or the first free one of ``part#2``, ``part#3`` and so on; return it."""
        name, number = part, 1
        while name in self._named:
            number += 1
            name = f"{part}#{number}"
        self.claim(name)
        return name

    def recall(self, part: str) -> tuple[Value] | None:
        """Return the settled result of a part, a new object each time; None if it is to be done.

        Raises ``refusal`` if its result could not be settled, so that nothing is done in vain.
        """
        if part in self._known:
            return (cast("Remembered", decode(self._known[part])).value,)
        if self.settle is None:
            raise UsageError("an activity with `process=True` cannot remember parts of its work")
        if self.refusal is not None:
            raise self.refusal
        return None

    @contextmanager
    def in_hand(self, part: str) -> Iterator[None]:
        """Do a part, and wait until its result is settled."""
        self._in_hand.add(part)
        try:
            yield
        finally:
            self._in_hand.discard(part)

    def rests(self, kept_back: Collection[str]) -> bool:
        """Return whether the attempt does nothing but wait for these parts, or for what is around them."""
        in_hand = tuple(self._in_hand)  # At once: other threads change it.
        return bool(in_hand) and all(
            any(is_inside(part, [around]) for part in kept_back) for around in in_hand
        )

    def forget(self, part: str) -> None:
        """Have the next attempt do a part of this one again."""
        if part not in self._named:
            raise UsageError(f"this attempt has no part called `{part}`")
        if len(self.redo) >= REDO_MAX and part not in self.redo:
            raise LimitExceeded(f"one attempt can forget {REDO_MAX} parts; put them into one part")
        self.redo[part] = None
