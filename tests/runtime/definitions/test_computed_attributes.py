"""A release adds an attribute that an initializer computes, and that stored objects lack."""

import pytest

from raftoral.registry.apps import load_app
from tests.runtime.definitions.rollouts import GO, Shop
from tests.runtime.executors import run

SOURCE = """
from dataclasses import InitVar, dataclass, field
import attrs, msgspec
from pydantic import BaseModel, PrivateAttr, field_validator, model_validator
from raftoral import Compute, Flow, ReceiveSignal, Registry, activity, durable

{head}
    id: int
    {members}

@activity("load")
async def load() -> list[Order]:
    return [Order(id=1)]

@durable
def flow({parameter}) -> Flow[int]:
    {body}
    return {result}

registry = Registry(workflows=[flow], activities=[load])
"""
DATACLASS, PYDANTIC = "@dataclass\nclass Order:", "class Order(BaseModel):"
ATTRS, STRUCT = "@attrs.define\nclass Order:", "class Order(msgspec.Struct):"
TOTAL, COMPUTE = "total: int = 0", "self.total = self.id * 7"
POST_INIT = f"def __post_init__(self): {COMPUTE}"
AFTER = f'@model_validator(mode="after")\ndef fill(self): {COMPUTE}; return self'
PRIVATE = "def model_post_init(self, context): self._total = self.id * 7"
ONCE = '@field_validator("id", mode="before")\ndef parse(cls, text): return int(text.strip())'


def release(folder, head, members="", *, parameter="order: Order", body=GO, result="0"):
    """Return the registry of a release."""
    path = folder / f"{folder.name}_{len([*folder.glob('*.py')])}.py"
    members, body = (each.replace("\n", "\n    ") for each in (members, body))
    path.write_text(SOURCE.format_map(locals()))
    return load_app(f"{path}:registry")


@pytest.mark.long
@pytest.mark.parametrize(
    ("head", "members"),
    [
        (DATACLASS, f"total: int = field(init=False, default=0)\n{POST_INIT}"),
        (DATACLASS, POST_INIT),
        (DATACLASS, f"{TOTAL}\nn: InitVar[int] = 7\ndef __post_init__(self, n): self.total = n"),
        (ATTRS, f"{TOTAL}\ndef __attrs_post_init__(self): {COMPUTE}"),
        (STRUCT, f"{TOTAL}\n{POST_INIT}"),
        (PYDANTIC, f"_total: int = 0\n{PRIVATE}"),
        (PYDANTIC, f"_total = PrivateAttr(0)\n{PRIVATE}"),
        (PYDANTIC, f"{TOTAL}\n{AFTER}"),
        (PYDANTIC, f"{TOTAL}\n{AFTER}\n{ONCE}"),
        (
            PYDANTIC,
            f'{TOTAL}\n@model_validator(mode="before")\ndef f(cls, d): return d | {{"total": 7}}',
        ),
    ],
)
@run
async def test_the_check_refuses_and_a_property_works(tmp_path, head, members):
    """The workflow's own source does not change, and builds no object."""
    async with Shop(tmp_path) as shop:
        await shop.roll_out(release(tmp_path, head))
        await shop.order()
        refusal = await shop.restart(release(tmp_path, head, members))
        assert "run r would not continue: a stored object lacks `Order." in refusal
        assert "property" in refusal
        computed = "@property\ndef total(self): return self.id * 7"
        await shop.roll_out(release(tmp_path, head, computed, result="order.total"))
        assert (await shop.go()).result == 7


@pytest.mark.parametrize("source", ["result", "signal", "schedule"])
@run
async def test_other_stored_objects_count_too(tmp_path, source):
    """They are a step's result, an unread message, and the input of a schedule."""
    code = {
        "result": {"parameter": "", "body": f'yield from Compute("load", load)\n{GO}'},
        "signal": {"parameter": "", "body": f'{GO}yield from ReceiveSignal("more", Order)'},
        "schedule": {},
    }[source]
    async with Shop(tmp_path) as shop:
        await shop.roll_out(first := release(tmp_path, DATACLASS, **code))
        if source == "schedule":
            order = first.workflows["flow", 1].function.__globals__["Order"]
            await shop.node().put_schedule("s", "flow", [order(1)], when="0 0 1 1 *")
        else:
            await shop.node().start_run("flow", [], id="r")
            if source == "signal":
                await shop.node().signal("r", "more", {"id": 1})
            await shop.view()
        assert "`Order.total`" in await shop.restart(
            release(tmp_path, DATACLASS, POST_INIT, **code)
        )


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("is_live", "members"),
    [
        (False, POST_INIT),
        (True, f"{TOTAL}\ndef __post_init__(self): raise OSError"),
    ],
)
@run
async def test_the_check_only_warns(tmp_path, caplog, is_live, members):
    """That is so for a completed run, and if the initializer fails."""
    async with Shop(tmp_path) as shop:
        await shop.roll_out(release(tmp_path, DATACLASS))
        await shop.order()
        if not is_live:
            await shop.go()
        await shop.roll_out(release(tmp_path, DATACLASS, members))
        assert "in 1 run of flow (r), a stored object lacks `Order.total`" in caplog.text


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("head", "members"),
    [
        (DATACLASS, "def __post_init__(self): self.id *= 2; self.double = self.id"),
        (ATTRS, "def __attrs_post_init__(self): self.id *= 2"),
        (STRUCT, "def __post_init__(self): self.id *= 2"),
        (PYDANTIC, f"_total: int = 0\n{PRIVATE}"),
        # The stored object lacks `_total`, which held its default when `id` was 1.
        (
            PYDANTIC,
            "_total: int = 0\ndef model_post_init(self, _): self._total = self.id - 1; self.id = 2",
        ),
    ],
)
@run
async def test_an_ordinary_new_field_is_accepted(tmp_path, caplog, head, members):
    """The initializer has nothing to do with it."""
    async with Shop(tmp_path) as shop:
        await shop.roll_out(release(tmp_path, head, members))
        await shop.order()
        await shop.roll_out(release(tmp_path, head, f'note: str = ""\n{members}'))
        assert "stored object" not in caplog.text
        assert (await shop.go()).status == "completed"
