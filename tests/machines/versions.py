"""Group 0 with shortcuts for deploying versions."""

from __future__ import annotations

from raftoral.machines import commands
from raftoral.registry import catalog
from raftoral.registry.definition import Definition
from tests.machines.group_zero import Zero


class Versions(Zero):
    """A registry with version 1 and 2 of `w`."""

    def __init__(self) -> None:
        super().__init__()
        self.deploy(1, meaning="m1")
        self.deploy(2, meaning="m2")

    def deploy_all(self, *new: tuple[str, int, str], against: list[str]) -> list[object]:
        """Deploy definitions, each a name, a version and a meaning."""
        encoded = [Definition(n, v, "rwf", m, "t", "s", b"").encode() for n, v, m in new]
        return self.apply(commands.DeployAll(encoded, against, "ann", "why"))

    def stand(self, version: int, state: str, percent: int = 100) -> list[object]:
        """Activate, retire or remove a version of `w`."""
        return self.apply(commands.SetStanding("w", version, state, "bob", "", percent))

    def taken(self, run_id: str = "r") -> int:
        """Return the version that a new run takes, 0 for none."""
        found = catalog.for_new_runs(self.state, "w", run_id)
        return 0 if found is None else found.version
