"""The helpers of `test_conformance.py` that other tests use too."""

from __future__ import annotations

import pytest
from pydantic_ai.durable_exec.conformance import EngineRun

from raftoral.advice import slips
from raftoral.agents import Durable
from tests.agents.playing import attempt_with


class Engine:
    """Runs an agent as one attempt, and recovers it as the next."""

    name = "Raftoral"

    def __init__(self, **options):
        self._options = {"by": "prompt", "stored_capabilities": False} | options

    def durability(self):
        """Return the capability. The suite reads the engine's description from it."""
        durable = Durable(**self._options)
        if self._options.get("stored_capabilities"):
            from raftoral.agents.capabilities.engine import SPEC

            durable.engine_spec = SPEC
        return durable

    async def run(self, agent, prompt):
        """Run the first attempt."""
        self._agent, self._prompt, self._parts = agent, prompt, {}
        return await self._attempt(self._parts)

    async def recover(self, _run, *, after=None):
        """Run another attempt, on the first ``after`` parts."""
        return await self._attempt(dict([*self._parts.items()][:after]))

    async def _attempt(self, parts):
        with attempt_with(parts), slips.capture():
            try:
                output = (await self._agent.run(self._prompt)).output
            except Exception as error:
                output = error
            return EngineRun("run", output, [*parts])


@pytest.fixture
def anyio_backend():
    """Activities run on asyncio."""
    return "asyncio"
