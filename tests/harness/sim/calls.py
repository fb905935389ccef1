"""The public methods on a simulated node."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.interface.facade import RunCalls
from raftoral.runtime.handlers import Handlers

if TYPE_CHECKING:
    from raftoral.runtime.engine import Engine


class Calls(RunCalls):
    """What `Node` has for runs, in the loop of a simulated node and with its ids."""

    def __init__(self, engine: Engine) -> None:
        self._handlers = Handlers(engine)

    @property
    def _transport(self) -> Handlers:
        return self._handlers

    def _unique(self) -> str:
        return self._handlers.engine._environment.unique()
