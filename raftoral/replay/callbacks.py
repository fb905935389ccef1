"""Keeps track of the callbacks of one replay: who waits for each, and which of them nobody can wait for any more.

Unlike other waits, a callback belongs to no branch. Opening it returns a handle, which any number of branches can
await, before or after its result arrives. A handle leaves a branch or a group with its result. So if one ends without
a result, its callbacks are *abandoned*: they no longer count as what the run waits for.

This is only bookkeeping. The scheduler resumes the branches that these methods return.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.replay.waits import CallbackWait

if TYPE_CHECKING:
    from raftoral.replay.history import CallbackEnded
    from raftoral.replay.joins import Branch
    from raftoral.replay.waits import Wait


class Callbacks:
    """The callbacks of one run."""

    __slots__ = ("_changed", "_opened_in", "_waiters", "_waits", "ended", "read")

    def __init__(self, waits: dict[str, Wait], changed: dict[str, None]) -> None:
        """``waits`` and ``changed`` are those of the replay, which has the open callbacks among its other waits."""
        self._waits, self._changed = waits, changed
        self._waiters: dict[str, dict[Branch, None]] = {}
        """The branches that wait for each callback, in the order in which they started waiting."""
        self._opened_in: dict[str, list[CallbackWait]] = {}
        """The callbacks that were opened inside each live branch or group, by its path."""
        self.ended: dict[str, CallbackEnded] = {}
        """The results that have arrived, by path."""
        self.read: set[str] = set()
        """The paths of those that the code has got."""

    def open(self, branch: Branch, wait: CallbackWait) -> None:
        """Add a callback that a branch has opened."""
        self._waits[wait.path] = wait
        if branch.join is not None:
            self._opened_in.setdefault(branch.path, []).append(wait)

    def wait(self, branch: Branch, path: str) -> None:
        """Block a branch on a callback that has not ended."""
        branch.blocked = wait = self._waits[path]
        if isinstance(wait, CallbackWait):
            wait.abandoned = False  # Python code can pass it out of a branch in a shared variable.
        self._changed[path] = None
        self._waiters.setdefault(path, {})[branch] = None

    def is_awaited(self, wait: CallbackWait) -> bool:
        """Return whether a branch is blocked on a callback."""
        return any(each.blocked is wait for each in self._waiters.get(wait.path, ()))

    def waiters(self, wait: CallbackWait) -> list[Branch]:
        """Return the branches that are blocked on a callback."""
        return [each for each in self._waiters.get(wait.path, ()) if each.blocked is wait]

    def take_waiters(self, path: str) -> list[Branch]:
        """Forget and return the branches that have waited for a callback. Some may have been cancelled since."""
        return [*self._waiters.pop(path, ())]

    def abandon(self, wait: CallbackWait) -> None:
        """Note that no code will await a callback, unless it has ended."""
        if self._waits.get(wait.path) is wait:
            wait.abandoned = True
            self._changed[wait.path] = None

    def pass_on(self, ended: str, outer: str, *, has_result: bool) -> None:
        """Pass the callbacks of a branch or group to the one around it, or abandon them if no result can hold them.

        This changes nothing that the code can observe, so it applies under all rules.

        ``ended`` is the path of the branch or group that has ended, and ``outer`` the path of the enclosing one.
        """
        for wait in self._opened_in.pop(ended, ()):
            if self._waits.get(wait.path) is not wait:
                continue
            if not has_result and not self.is_awaited(wait):
                self.abandon(wait)
            elif outer:
                self._opened_in.setdefault(outer, []).append(wait)
