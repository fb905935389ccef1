"""The example workflows and their mocks."""

from __future__ import annotations

from tests.examples import FIXED_EXAMPLES
from tests.testing import flows

MOCKS = {flows.charge: "p-1", flows.ship: "t-1"}
WORKFLOWS = FIXED_EXAMPLES
