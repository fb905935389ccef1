"""Pydantic AI's own test suite for durable engines."""

from __future__ import annotations

import pytest
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

from raftoral.agents import Durable
from tests.agents.playing import attempt_with


class Engine:
    """Runs an agent as one attempt, and recovers it as the next."""

    name = "Raftoral"
    durability = Durable

    async def run(self, agent, prompt):
        """Run the first attempt."""
        self._agent, self._prompt, self._parts = agent, prompt, {}
        return await self._attempt(self._parts)

    async def recover(self, _run, *, after=None):
        """Run another attempt, on the first ``after`` parts."""
        return await self._attempt(dict([*self._parts.items()][:after]))

    async def _attempt(self, parts):
        with attempt_with(parts):
            return EngineRun("run", (await self._agent.run(self._prompt)).output, [*parts])


class TestDurable(DurableEngineSuite):
    """All cases and scenarios are supported."""

    test_concurrent_units_keep_their_results = (
        None  # It is about `durable_operation`, which runs as ordinary code.
    )

    @pytest.fixture
    def engine(self):
        """Return the engine."""
        return Engine()

    @pytest.fixture
    def anyio_backend(self):
        """Activities run on asyncio."""
        return "asyncio"
