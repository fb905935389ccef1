"""A cluster switches between `@durable` and its long form under live runs."""

import pytest

from tests.runtime.definitions.editing import DURABLE, SIGNALS, Hotel
from tests.runtime.executors import run

LONG = {"since=1)": "since=1, edition=2)"}


@pytest.mark.long
@run
async def test_a_run_in_a_saga_survives_a_switch_in_both_directions(tmp_path):
    """Three nodes restart in turn, and the run stays on its version."""
    async with Hotel(tmp_path) as hotel:
        await hotel.open(3, LONG, runs={"booked": 2})
        for spelling in (DURABLE, LONG, DURABLE):
            code = hotel.code(spelling)
            for pod in range(3):
                assert not await hotel.restart(code, pod)
            assert not await hotel.parked()
        await hotel.send("booked", *SIGNALS[2:])
        assert (await hotel.node().reaches("booked", "completed")).result == 5
        assert len(await hotel.node().definitions()) == 1
