"""Pydantic AI's own test suite for durable engines."""

from __future__ import annotations

import pytest
from pydantic_ai.durable_exec.conformance import DurableEngineSuite

from tests.agents.conformance import Engine
from tests.agents.conformance import anyio_backend as anyio_backend
from tests.agents.playing import needs_engine


class TestDurable(DurableEngineSuite):
    """All cases and scenarios are supported."""

    test_concurrent_units_keep_their_results = None  # It needs `stored_capabilities`; see below.

    @pytest.fixture
    def engine(self):
        """Return the engine."""
        return Engine()


@needs_engine
@pytest.mark.long
class TestStoredCapabilities(DurableEngineSuite):
    """With the option, the test of `durable_operation` applies too."""

    @pytest.fixture
    def engine(self):
        """Return the engine."""
        return Engine(stored_capabilities=True)
