"""The example workflows and their mocks."""

from __future__ import annotations

from pathlib import Path

from tests.testing import flows

MOCKS = {flows.charge: "p-1", flows.ship: "t-1"}
WORKFLOWS = Path(__file__).parents[2] / "workflows"
