"""The columns on rollbacks in "I changed X: what now?" and "Changing a model"; see `tests.docs.rollbacks`."""

import asyncio
import re

import pytest

from tests.docs.changes import (
    ROWS,
    RWF,
    RWF_ROW,
    SINCE_ROW,
    VERSION_2,
    first_table,
    table_of_changes,
)
from tests.docs.check import ROOT
from tests.docs.rollbacks import CONTINUE, NEW_VALUE, NEW_VERSION, Edit, Law
from tests.runtime.executors import run

FAX, PLAN = '    fax: str = ""\n', "    plan: Plan = Plan.FREE\n"
FIELD = Edit(({FAX: FAX + '    note: str = ""\n'},), NEW_VALUE, (("note", "gift"),))


def in_new_class(members, **uses):
    """Return an edit that gives a new version another class."""
    second = f"""@dataclass
class Client:
{members}

@durable("trial", version=2, since=2)
def later(client: Client) -> Flow[None]:
    for number in range(5):
        yield from ReceiveSignal("go" if number == 3 else "on")
        yield from mail(f"step{{number}}", client.name)

registry = Registry(workflows=[later, """
    return Edit(({"registry = Registry(workflows=[": second},), NEW_VERSION, (*uses.items(),))


RENAMED_FIELD = Edit(({FAX: '    phone: str = ""\n    __stored_names__ = {"phone": "fax"}\n'},))
CHANGES = {
    **{
        name: Edit(
            (row.edit, row.remedy),
            NEW_VERSION if "version=1" in {*row.edit, *row.remedy} else CONTINUE,
            new_signal=row.new_signal,
        )
        for name, row in ROWS.items()
    },
    "I added or removed a timeout or a deadline": Edit(
        (
            {
                "True)": 'True).timeout("9d")',
                '.timeout("14d")': "",
                ".retry(": '.deadline("9d").retry(',
            },
        )
    ),
    "I added a parameter": Edit(
        (VERSION_2, {"Customer) -> Flow": 'Customer, end: str = "") -> Flow'}), NEW_VERSION
    ),
    "I added a field to a dataclass or a model": FIELD,
    "I renamed such a field": RENAMED_FIELD,
    SINCE_ROW: Edit(({"since=1": "since=2"},), before=(VERSION_2,)),
}
MODELS = {
    "add a field with a constant or empty default": FIELD,
    "rename a field": RENAMED_FIELD,
    "remove a field that has a constant default": Edit(
        ({FAX: '    __removed_fields__ = ("fax",)\n'},), uses=(("fax", ""),), after_attempts=True
    ),
    "remove any other field": Edit(({"    fax: str\n": FAX},), before=({FAX: "    fax: str\n"},)),
    "add a member to an enum": Edit(
        ({'"free"': '"free"; PAID = "paid"'},), NEW_VALUE, (("plan", "paid"),)
    ),
    "rename a class": Edit(({"Customer": "Buyer"},)),
    "reorder fields": Edit(({FAX + PLAN: PLAN + FAX},)),
    "widen a type": Edit(({"fax: str": "fax: str | None"},), NEW_VALUE, (("fax", None),)),
    "change a validator, or a limit": Edit(({"le=9": "le=99"},), uses=(("seats", 9),)),
    "change a default": Edit(({"] = 1": "] = 2"},)),
    "add a field without a constant default": in_new_class(
        "    name: str\n    fax: str\n    city: str", city="Oslo"
    ),
    "rename or remove a member, or narrow a type": in_new_class(
        "    name: str\n    fax: int", fax=1
    ),
}
RWF_ROLLBACK = "keep their version until you `migrate` them back"


def rollback_column(table):
    """Return the last cell of each row of a table, by the first cell without its example."""
    rows = re.findall(r"(?m)^\| (.*?)(?:, such as .*?)? \|.* \| (.*?) \|$", table)
    return {
        change: re.sub(r"\[(.*?)\]\(.*?\)", r"\1", text).partition(";")[0] for change, text in rows
    }


def test_the_tables_say_what_the_law_checks():
    """A caveat may follow a semicolon."""
    changes, models = (
        {name: each.rollback for name, each in table.items()} for table in (CHANGES, MODELS)
    )
    assert rollback_column(table_of_changes()) == {**changes, RWF_ROW: RWF_ROLLBACK}
    assert rollback_column(first_table((ROOT / "docs/reference/models.md").read_text())) == models


@pytest.mark.release
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("table", [CHANGES, MODELS], ids=["changes", "models"])
@run
async def test_old_new_old_new(tmp_path, table, nodes):
    """On three nodes, the runs also take steps in the middle of a rollout and of its rollback."""
    async with Law(tmp_path, groups=1) as law:
        await law.play([*table.values()], nodes)


@run
async def test_a_rwf_run_returns_by_migration(tmp_path):
    """Activating the old version moves no run."""
    async with Law(tmp_path, groups=1) as law:
        await law.add(0)
        node = law.node()
        for version in (1, 2):
            await node.deploy(RWF.format(version))
        for run_id in ("stays", "returns"):
            await node.start("offer", id=run_id)
        await node.set_version("offer", 1, "active")
        for version in (1, 2, 1):
            await node.migrate("returns", version)
        for run_id, version in (("stays", 2), ("returns", 1)):
            await node.signal(run_id, "go", {})
            await asyncio.sleep(1)
            assert (await node.show(run_id)).result == version
