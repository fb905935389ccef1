"""The release check advises the mark only for a step that can have it."""

import pytest

from tests.runtime.definitions.rollouts import GO, Shop
from tests.runtime.executors import run


@pytest.mark.long
@pytest.mark.parametrize("name", ['"step"', "None"])
@pytest.mark.parametrize("is_pending", [False, True])
@run
async def test_the_advice_for_other_arguments_can_be_followed(tmp_path, name, is_pending):
    """The step has ended, or is being retried."""
    step = f'yield from Compute({name}, work, "a", Order(%d))%s\n{GO}'
    async with Shop(tmp_path) as shop:
        shop.errors = {"a": ConnectionRefusedError()} if is_pending else {}
        await shop.roll_out(shop.release(step % (1, "")))
        await shop.order()
        refusal = await shop.restart(shop.release(step % (2, "")))
        assert "run_version()" in refusal
        assert ("allow_changed_arguments" in refusal) == (name != "None")
        if name != "None":
            await shop.roll_out(shop.release(step % (2, ".allow_changed_arguments()")))
