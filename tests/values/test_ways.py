"""Values on a real node: from its own process, from a client, from JSON, and before an upgrade is finished."""

from contextlib import ExitStack
from datetime import datetime
from uuid import UUID
from zoneinfo import ZoneInfo

import httpx
import pytest

from raftoral import (
    BlockingNode,
    Client,
    Compute,
    ContinueAsNew,
    Flow,
    InvalidInput,
    ReceiveSignal,
    Registry,
    RunConflict,
    activity,
    durable,
    remember,
)
from raftoral.cli import main
from raftoral.codec import MEDIA_TYPE, is_tagged, unpack
from raftoral.replay.activity.context import current
from raftoral.replay.history import decode
from raftoral.replay.rules import EARLIER
from raftoral.runtime.control.starts import Starts
from raftoral.security.keys import KeyRing
from tests.values import models
from tests.values.models import WAYS, Dog, Parcel, Price, Puppy, relay, same
from tests.waiting import until

AT = datetime(2027, 1, 1, 0, 30, 0, 123456, ZoneInfo("Asia/Tokyo"))
EXTRA = {"z": 0.25, "a": (UUID(int=7), {2: None, 1: None})}
PARCEL = Parcel(Price(cents=5), Dog(name="Rex"), AT, EXTRA)
OPTIONS = {"listen": "127.0.0.1:0", "http": "127.0.0.1:0", "trust": "user", "groups": 1}


@pytest.fixture(params=["node", "client", "encrypted"])
def served(request, tmp_path):
    """Yield a caller, the URL of its node, and what the workflow has seen."""
    seen, codec = {}, None
    registry = relay(Parcel, PARCEL, seen)
    registry.add_workflow(models.far)
    registry.add_activity(models.elsewhere)
    registry.add_activity(models.beating)
    if request.param == "encrypted":
        assert main(["keys", "create", str(tmp_path / "keys")]) == 0
        codec = KeyRing(tmp_path / "keys")
    with ExitStack() as stack:
        node = stack.enter_context(
            BlockingNode(registry, data=":memory:", encryption=codec, **OPTIONS)
        )
        remote = request.param == "client"
        yield stack.enter_context(Client([node.node.url])) if remote else node, node.node.url, seen


@pytest.mark.long
@pytest.mark.processes
def test_a_value_is_the_same_by_every_way(served):
    """And a start or a completion that is repeated is the same one."""
    caller, _, seen = served
    caller.start("relay", PARCEL, id="r")
    reordered = Parcel(PARCEL.price, PARCEL.pet, AT, dict(reversed(EXTRA.items())))
    caller.start("relay", reordered, id="r")
    with pytest.raises(RunConflict):
        caller.start(
            "relay", Parcel(PARCEL.price, PARCEL.pet, AT.replace(microsecond=123457), EXTRA), id="r"
        )
    until(lambda: "token" in seen)
    token, wrong = seen.pop("token"), Parcel(PARCEL.price, Puppy(name="Rex"), AT)
    for send in (
        lambda value: caller.complete_callback(token, value),
        lambda value: caller.signal("r", "tell", value),
    ):
        with pytest.raises(InvalidInput, match=r"\.pet: Expected `Cat \| Dog`, got `Puppy`"):
            send(wrong)
        send(PARCEL)
    caller.complete_callback(token, PARCEL)
    seen["answer"] = caller.update("r", "ask", PARCEL, returns=Parcel, timeout=30)
    assert caller.wait("r", 30).status == "completed"
    seen["far"] = caller.run(models.far, PARCEL, id="far", timeout=30)
    assert {*seen} == {*WAYS, "answer", "far"}
    assert [way for way, value in seen.items() if not same(value, PARCEL)] == []
    assert same(caller.query("far", "extra"), EXTRA)
    assert same(caller.run("far", PARCEL, id="far")["at"], AT)

    seen.clear()
    caller.put_schedule("daily", "relay", when="every 1d", input=[PARCEL, True])
    run = caller.trigger_schedule("daily")
    until(lambda: "anew" in seen)
    assert same(seen["anew"], PARCEL), run


@pytest.mark.long
@pytest.mark.parametrize("served", ["node"], indirect=True)
def test_json_is_validated_once_and_keeps_its_numbers_and_times(served):
    """A client of an earlier release gets the result without tags."""
    caller, url, seen = served
    given = {
        "price": {"cents": 5},
        "at": "2027-01-01T00:30:00.123456+09:00",
        "extra": {"z": 0.1, "a": 2**70},
    }
    caller.start("relay", PARCEL, id="r")
    until(lambda: "token" in seen)
    caller.signal("r", "tell", PARCEL)
    caller.update("r", "ask", PARCEL, timeout=30)
    with pytest.raises(InvalidInput, match="It could be Cat and Dog"):
        caller.complete_callback(seen["token"], given | {"pet": {"name": "Rex"}})
    caller.complete_callback(seen["token"], given | {"pet": Dog(name="Rex")})
    caller.wait("r", 30)
    assert (seen["callback"].price.cents, seen["callback"].extra) == (500, given["extra"])
    with httpx.Client(base_url=url, trust_env=False) as http:
        result = http.get("/v1/runs/r").json()["result"]
        assert (result["at"], [*result["extra"]]) == (given["at"], ["z", "a"])
        packed = http.get("/v1/runs/r", headers={"accept": MEDIA_TYPE}).content
    assert not is_tagged(packed)
    assert unpack(packed)["result"]["price"] == {"cents": 500}


@durable
def stages(order: dict[str, int], account: models.Account, rounds: int) -> Flow[list[str]]:
    """Return the keys of what it was told after ``rounds`` generations."""
    if rounds:
        yield from ReceiveSignal("next")
        return (yield from ContinueAsNew(order, account, rounds - 1))
    return [*order, account.number, *(yield from ReceiveSignal("last", dict[str, int]))]


@pytest.mark.long
def test_a_run_keeps_the_rules_of_its_start_until_it_continues_as_new(monkeypatch):
    """Under the rules of 0.3 nothing has a tag, whoever sends it. Such a start is joined afterwards."""
    order, account = {"b": 1, "a": 2}, models.Account(number="123456")
    with (
        BlockingNode(Registry(workflows=[stages]), data=":memory:", **OPTIONS) as node,
        Client([node.node.url]) as client,
    ):
        with monkeypatch.context() as earlier:
            earlier.setattr(Starts, "rules", lambda _self: EARLIER)
            node.start(stages, order, account, 0, id="kept")
            node.start(stages, order, account, 1, id="anew")
        for name in ("kept", "anew"):
            first = node.history(name).events[0]
            assert (decode(first).rules, is_tagged(first)) == (0, False)
        node.signal("anew", "next")
        until(lambda: node.show("anew").generation == 1)
        for name in ("kept", "anew"):
            client.signal(name, "last", {"y": 1, "x": 2})
        assert node.run(stages, order, account, 0, id="kept") == ["a", "b", "**56", "x", "y"]
        assert node.wait("anew", 30).result == ["a", "b", "**56", "y", "x"]
        client.start(stages, order, account, 0, id="new")
        client.signal("new", "last", {"y": 1, "x": 2})
        assert node.wait("new", 30).result == ["b", "a", "123456", "y", "x"]


@pytest.mark.long
def test_a_part_that_cannot_be_read_parks_its_run():
    """It does not use up the attempts of the step."""

    def first() -> Dog:
        return Dog(name="Rex")

    def later() -> Price:
        raise AssertionError

    @activity("parts")
    def parts() -> None:
        remember("pet", first if current().attempt == 1 else later)
        raise ConnectionError

    @durable("parts")
    def flow() -> Flow[None]:
        yield from Compute("parts", parts).retry(2, first="1ms")

    with BlockingNode(
        Registry(workflows=[flow], activities=[parts]), data=":memory:", **OPTIONS
    ) as node:
        node.start(flow, id="r")
        view = node.wait("r", 30, or_parked=True)
    assert (view.status, "`Price.cents`" in view.reason) == ("parked", True)
