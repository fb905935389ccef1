"""Keeps track of the callbacks of one replay: which branches wait for each, and which ones no code will await.

A *callback* is a step that an external system completes with a token::

    pending = yield from Callback("signed")             # opens it
    yield from Compute("send", send_contract, pending.token)
    contract = yield from pending.wait()                # awaits it

Unlike other pending steps (*waits*), a callback therefore belongs to no branch. Any number of branches can await the
handle ``pending``, before or after the result arrives.

Suppose that these lines are in a branch that loses a race during ``send``. The callback stays open, and the run would
seem to wait for a signature that no code will read. A handle normally leaves a branch, or a group of branches, only in
its result. So if either ends without a result, its callbacks are *abandoned*: they no longer count as what the run
waits for.

This is only bookkeeping. `raftoral.replay.scheduler` resumes the branches that these methods return.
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
        """``waits`` and ``changed`` are the replay's own dicts, which this object updates.

        ``waits`` has the pending steps by path, their unique name in the run. ``changed`` is an ordered set of the
        paths that the node executing the run must look at again.
        """
        self._waits, self._changed = waits, changed
        self._waiters: dict[str, dict[Branch, None]] = {}
        """The branches that wait for each callback, in the order in which they started waiting."""
        self._opened_in: dict[str, list[CallbackWait]] = {}
        """The callbacks that were opened inside each live branch or group, by its path."""
        self.ended: dict[str, CallbackEnded] = {}
        """The results that have arrived, by path."""
        self.read: set[str] = set()
        """The paths of the results that the code has received."""

    def open(self, branch: Branch, wait: CallbackWait) -> None:
        """Add a callback that a branch has opened."""
        self._waits[wait.path] = wait
        # `join` is the group that a branch is in. The workflow's own branch has none. It ends only with the run, so its
        # callbacks need no tracking.
        if branch.join is not None:
            self._opened_in.setdefault(branch.path, []).append(wait)

    def wait(self, branch: Branch, path: str) -> None:
        """Block a branch on a callback that has not ended. A branch's ``blocked`` is what it waits for."""
        branch.blocked = wait = self._waits[path]
        if isinstance(wait, CallbackWait):
            # It may have been abandoned wrongly: Python code can pass a handle out of a branch in a shared variable.
            wait.abandoned = False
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

        This changes nothing that the code can observe, so it is safe for the runs of earlier releases too.

        ``ended`` is the path of the branch or group that has ended, and ``outer`` the path of the enclosing one.
        """
        for wait in self._opened_in.pop(ended, ()):
            # The callback has ended meanwhile.
            if self._waits.get(wait.path) is not wait:
                continue
            if not has_result and not self.is_awaited(wait):
                self.abandon(wait)
            # An empty path is that of the workflow's own branch, which needs no tracking.
            elif outer:
                self._opened_in.setdefault(outer, []).append(wait)
