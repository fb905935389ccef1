"""The same start stays the same when a release adds or changes a default."""

from dataclasses import make_dataclass

import pytest

from raftoral import Compute, ResultExpired, RunConflict
from raftoral.codec import unpack
from raftoral.machines import deduplication
from raftoral.replay.calls.packing import call_bytes, is_same_call
from raftoral.replay.rules import CURRENT
from raftoral.transactions.outbox import start_message
from tests.runtime.definitions.releases import Project

BODY = (
    "yield from Compute('a', 'book', guest)\n"
    "yield from Compute('b', 'send', 'card').raises('Refused')\nreturn nights"
)
WAITING = "yield from ReceiveSignal('go')"
PARENT = """
@durable
def parent():
    return (yield from CallWorkflow("stay", "flow", "ada"))
"""
FIRST = BODY, "version=1, since=1", "guest, nights=2"
ADDED = BODY, "version=2, since=1", "guest, nights=2, pets=0"
CHANGED = BODY, "version=2, since=1", "guest, nights=3, pets=0"


@pytest.fixture(params=["plain", pytest.param("encrypted", marks=pytest.mark.long)])
def app(request, tmp_path):
    """A project on one node."""
    return Project(tmp_path, encrypted=request.param == "encrypted")


@pytest.mark.long
@pytest.mark.parametrize("has_digest", [True, False])
def test_a_retried_parent_keeps_its_child(app, monkeypatch, has_digest):
    """Whether that has failed or completed since, and also if it started before children had a digest."""

    @app.play
    async def _():
        app.fail("card")
        await app.release(*FIRST, PARENT)
        with monkeypatch.context() as patch:
            if not has_digest:
                patch.setattr(deduplication, "start_digest", lambda *_: "")
            for run in "rs":
                assert (await app.start("parent", id=run)).status == "failed"
        await app.release(*CHANGED, PARENT)
        app.fail()
        for run in ("r", "s/0/stay", "s"):
            await app.node.retry(run)
            assert (await app.view(run)).result == 2
        assert (app.calls.count("book ada"), len({*app.keys})) == (2, 4)


@pytest.mark.long
def test_a_repeated_start_finds_its_run(app):
    """Also that of an outbox, and after the run's history is gone."""

    async def start_from_outbox(module):
        given = unpack(start_message(module.flow, ["bo"], "row").payload)
        await app.node.start_run("flow", given, id="row")

    @app.play
    async def _():
        await start_from_outbox(await app.release(*FIRST))
        await app.start("flow", "ada")
        await start_from_outbox(await app.release(*CHANGED))
        assert (await app.start("flow", "ada")).result == 2
        for other in (["bo"], ["ada", 3], ["ada", 2, 1]):
            with pytest.raises(RunConflict):
                await app.start("flow", *other)
        await app.node.delete("r")
        with pytest.raises(ResultExpired):
            await app.node.start("flow", "ada", id="r")
        with pytest.raises(RunConflict):
            await app.node.start("flow", "bo", id="r")
        assert len(app.calls) == 4


def test_a_start_in_another_form_joins_despite_a_new_parameter(app):
    """The run was started by position, or by a signal."""

    @app.play
    async def _():
        await app.release(WAITING, *FIRST[1:])
        await app.node.signal("s", "go", start="flow", input=["ada"])
        await app.start("flow", "ada")
        await app.release(WAITING, *ADDED[1:])
        for run in "rs":
            await app.node.start_run("flow", {"guest": "ada"}, id=run)
            assert (await app.view(run)).version == 1
            with pytest.raises(RunConflict):
                await app.node.start_run("flow", {"guest": "ada", "pets": 1}, id=run)


TRIP = """
from dataclasses import dataclass
from raftoral import RunRef, StartWorkflow

@dataclass
class Stay:
    guest: str
    floor: int = 1
    %s

@durable
def parent(stay: Stay):
    if stay.guest == "desk":
        yield from ReceiveSignal("note", Stay)
        yield from ReceiveSignal("note", Stay)
        return

    yield from Compute("mail", "send", "mail", stay)
    yield from StartWorkflow("detached", "flow", "taxi", stay).on_close("abandon")
    yield from RunRef("desk").signal("note", stay)
    yield from CallWorkflow("done", "flow", "table", stay)
    yield from %s
"""
CHILD = (
    "yield from Compute('a', 'book', 'for', what)\nyield from Compute('b', 'send', what, stay).raises('Refused')",
    FIRST[1],
    "what, stay: 'Stay'",
)
PAY = 'Compute("pay", "send", "card", stay).raises("Refused")'
PAY_IN_CHILD = 'CallWorkflow("pay", "flow", "card", stay)'


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize(
    ("last", "fields"),
    [
        (PAY, ["nights: int = 2", "nights: int = 3"]),
        (PAY_IN_CHILD, ["nights: int = 3", "nights: int = 2"]),
        pytest.param(
            PAY, ["nights: int = 2", "nights: int = 3; pets: int = 0"], marks=pytest.mark.long
        ),
    ],
)
def test_retries_keep_children_and_keys_if_the_default_of_a_field_changes(app, last, fields):
    """The value was the old default, or is the new one."""

    @app.play
    async def _():
        app.fail("card")
        await app.release(*CHILD, TRIP % (fields[0], last))
        await app.start("parent", {"guest": "desk"}, id="desk")
        await app.start("parent", {"guest": "ada", "nights": 2})
        before = {*app.keys}
        await app.release(*CHILD, TRIP % (fields[1], last))
        await app.node.retry("r")
        assert (await app.view()).status == "failed"
        app.fail()
        await app.node.retry("r")
        assert (await app.view()).status == "completed"
        assert {*app.keys} == before
        assert (await app.view("desk")).status == "running"  # It got no second signal.
        assert sorted(map(app.keys.count, before))[-2:] == [1, 3]


@pytest.mark.parametrize("count", [1, 100])
def test_a_call_matches_by_its_values_after_a_changed_default_and_new_fields(count):
    """A long call is recorded only as digests."""

    def step(defaults, **given):
        stay = make_dataclass("Stay", [(name, int, value) for name, value in defaults.items()])
        return Compute("a", "book", [stay(**given)] * count)

    def matches(**given):
        now = step({"floor": 1, "nights": 3, "pets": 0, "cots": 0}, **given)
        return is_same_call(now, call_bytes(now), recorded, CURRENT)

    recorded = call_bytes(step({"floor": 1, "nights": 2}))
    assert matches(nights=2)
    assert not any((matches(nights=4), matches(nights=2, pets=1), matches(nights=2, floor=5)))
