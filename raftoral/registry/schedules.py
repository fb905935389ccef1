"""What a registry knows of a `raftoral.Schedule`.

With that class, an application declares that a workflow runs at fixed times. A registry collects the schedules and
checks their inputs. But the class needs calendars, which are in `raftoral.runtime`, a higher layer. So the registry
uses only this base class.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftoral.replay.effects import Workflow


class DeclaredSchedule(ABC):
    """A schedule in the application's code."""

    id: str
    workflow: Workflow[Any, Any] | None
    """The function that it starts, unless it has only the ``name`` of its workflow."""
    name: str
    version: int
    """0 if its runs take the version on which new runs start."""
    digest: str
    """Identifies its settings, in every process."""

    @abstractmethod
    def check_input(self, workflow: Workflow[Any, Any]) -> None:
        """Raise `InvalidInput` unless a version of its workflow accepts its input."""
