"""A step that must not race parks its run, with a line of the application."""

import pytest

from tests.runtime.definitions.rollouts import Shop
from tests.runtime.executors import run

RACE = 'Race("r", Compute("a", work, "a"), Sleep("1m"))'


@pytest.mark.parametrize("effect", [RACE, f"Saga({RACE})"])
@run
async def test_the_reason_names_the_line_of_the_race(tmp_path, effect):
    """The branch itself is only an effect."""
    code = f"yield from {effect}  # raftoral: allow RPY33 because the run must park"
    async with Shop(tmp_path) as shop:
        await shop.roll_out(shop.release(code))
        (file,) = tmp_path.glob("shop_*.py")
        line = file.read_text().splitlines().index(f"    {code}") + 1
        assert (await shop.order()).reason.endswith(f"{file.name}:{line}")
