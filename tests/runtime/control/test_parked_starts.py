"""A mismatch between a parent and its child waits for the right code, and fails nothing."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

import pytest

from raftoral import (
    RESULT,
    BlockingNode,
    CallWorkflow,
    Compute,
    ContinueAsNew,
    Flow,
    InvalidInput,
    Now,
    Queue,
    ReceiveSignal,
    Registry,
    RunRef,
    Saga,
    StartWorkflow,
    UnknownDefinition,
    UsageError,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.formats import WRITTEN
from raftoral.interface.explanations import why
from raftoral.kv import Overlay
from raftoral.machines.records import runs
from raftoral.machines.runs import restored_runs
from raftoral.registry.definition import rwf_definition
from raftoral.replay.history import rules_number
from raftoral.replay.rules import RELEASE_1_2, RELEASE_2_0
from raftoral.runtime.cluster import registration
from raftoral.runtime.control import starts
from raftoral.testing import World, run
from tests.lang.pair_runs import compiled
from tests.runtime.control.asks import virtual
from tests.runtime.virtual_node import virtual_node
from tests.waiting import until

freed = []


@activity(idempotent=True)
def reserve(name: str) -> str:
    """Reserve a seat."""
    return name


@activity(idempotent=True)
def free(name: str) -> None:
    """Note the compensation."""
    freed.append(name)


def _trip(child):
    yield from Compute("reserve", reserve, child).compensate(free, RESULT)
    return (yield from CallWorkflow("fare", child, miles=7))


@durable
def trip(child: str) -> Flow[int]:
    """Call a child inside a saga."""
    return (yield from Saga(_trip(child)))


@durable
def plain(child: str) -> Flow[int]:
    """Call a child in a queue."""
    return (yield from CallWorkflow("fare", child, miles=7).queue(Queue("fares", concurrency=1)))


@durable
def detached(child: str) -> Flow[int]:
    """Start a child, signal it, and await it."""
    started = RunRef((yield from StartWorkflow("fare", child, miles=7)))
    yield from started.signal("go")
    return (yield from started.result())


@durable
def cautious(child: str) -> Flow[str]:
    """Pass a wrong input, and expect its refusal."""
    try:
        yield from CallWorkflow("fare", child, miles="many").raises(InvalidInput)
    except WorkflowFailed as error:
        return error.name
    return "accepted"


def fare(name, version=1, parameters="miles: int", body=""):
    """Return the source of a child."""
    return (
        f"workflow {name} version {version} ({parameters}) -> int {{\n{body}\nreturn miles * 2\n}}"
    )


def registry():
    """Return the parents."""
    return Registry.of(trip, plain, detached, cautious, reserve, free)


@pytest.fixture(scope="module")
def node():
    """Return a node without any child."""
    with BlockingNode(registry(), data=":memory:", listen="127.0.0.1:0", groups=2) as started:
        yield started


def parked_child(node, parent, child):
    """Start a parent with the id ``child``, and return the view of its parked child."""
    node.start(parent, child, id=child)
    until(lambda: f"{child}/0/fare" in [each.id for each in node.list("parked")])
    return node.show(f"{child}/0/fare")


@pytest.mark.long
@pytest.mark.parametrize("parent", [trip, plain, detached])
def test_a_child_starts_once_it_is_deployed(node, parent):
    """Until then it needs attention, and keeps its messages."""
    name = f"late_{parent.name}"
    view = parked_child(node, parent, name)
    assert (view.park_code, view.version) == ("refused_start", 0)
    assert "starts by itself" in why(view, 0).then
    assert view.id in [each for row in node.attention().causes for each in row.examples]
    assert len(node.history(view.id).events) == 1
    node.deploy(fare(name, body="signal go()\nawait go" if parent is detached else ""))
    assert node.wait(name).result == 14
    assert name not in freed


@pytest.mark.long
def test_a_child_waits_for_a_version_that_accepts_it(node):
    """Its reason follows the deployed code."""
    view = parked_child(node, trip, "strict")
    node.deploy(fare("strict", 1, "miles: int, zone: string"))
    until(lambda: "zone" in node.show(view.id).reason)
    node.deploy(fare("strict", 2, 'miles: int, zone: string = "A"'))
    assert node.wait("strict").result == 14
    assert node.show(view.id).version == 2


@pytest.mark.long
def test_a_paused_start_waits_for_its_resume(node):
    """A deploy does not lift the pause."""
    view, other = parked_child(node, trip, "resting"), parked_child(node, trip, "awake")
    node.pause(view.id)
    node.deploy(fare("resting"))
    node.deploy(fare("awake"))
    assert node.wait(other.id).result == 14
    assert node.show(view.id).park_code == "refused_start"
    node.resume(view.id)
    assert node.wait("resting").result == 14


@pytest.mark.long
@pytest.mark.parametrize("verb", ["cancel", "terminate"])
def test_stopping_the_parent_ends_the_child(node, verb):
    """A cancellation compensates as usual."""
    name = f"stopped_{verb}"
    view = parked_child(node, trip, name)
    getattr(node, verb)(name)
    assert node.wait(name).ended
    assert node.wait(view.id).status == "cancelled"
    assert (name in freed) == (verb == "cancel")


@pytest.mark.long
@pytest.mark.parametrize("verb", ["cancel", "terminate"])
def test_stopping_the_child_raises_its_refusal(node, verb):
    """A retry of the parent then requests it again."""
    name = f"given_up_{verb}"
    view = parked_child(node, plain, name)
    getattr(node, verb)(view.id)
    assert node.wait(name).error.name == "UnknownDefinition"
    with pytest.raises(UsageError, match="its start was refused"):
        node.retry(view.id)
    node.deploy(fare(name))
    node.retry(name)
    assert node.wait(name).result == 14


@pytest.mark.long
def test_a_declared_refusal_is_raised(node):
    """Any other one still waits."""
    parked_child(node, cautious, "picky")
    node.deploy(fare("fussy"))
    assert node.run(cautious, "fussy") == "InvalidInput"


CATCHER = """
workflow absent version 1 () -> int

workflow catcher version 1 () -> int {{
  try {{
    call miles = absent() {clause}
    return miles
  }} catch {caught} {{
    return 0
  }}
}}
"""


@pytest.mark.parametrize("clause", ["", "timeout 1h best_effort", 'limit "fares"'])
def test_a_catch_declares_the_refusal_that_it_names(clause):
    """A bare `catch`, or one of another name, leaves the child parked."""

    def waits(caught):
        source = CATCHER.format(clause=clause, caught=caught)
        world = World(definitions=[*map(rwf_definition, compiled(source))])
        world.start("catcher")
        started_at = world.now()
        world.run()
        return runs.find(world.reader, "run").live or world.now() - started_at >= 3_600_000

    assert not waits("UnknownDefinition")
    assert waits("InvalidInput")
    assert waits("")


@virtual
async def test_a_parked_child_gets_the_rules_that_the_format_allows(monkeypatch):
    """A node of the last release would refuse a start with newer rules, and its replica would differ."""
    monkeypatch.setattr(registration, "NEWEST", WRITTEN)
    async with virtual_node(registry()) as node:
        await node.start(trip, "missing", id="r")
        await asyncio.sleep(5)
        assert (await node.show("r/0/fare")).park_code == "refused_start"
        assert rules_number((await node.history("r/0/fare")).events[0]) == RELEASE_2_0.number


@pytest.mark.long
def test_a_parked_start_outlasts_a_restart(tmp_path):
    """No node takes it for a run that needs an owner."""
    with BlockingNode(registry(), listen="127.0.0.1:0", data=tmp_path, groups=1) as first:
        parked_child(first, trip, "patient")
    with BlockingNode(registry(), listen="127.0.0.1:0", data=tmp_path, groups=1) as second:
        assert second.show("patient/0/fare").park_code == "refused_start"
        second.deploy(fare("patient"))
        assert second.wait("patient").result == 14


def test_a_restore_marks_a_parked_start():
    """The lost cluster may have started it, and done its steps."""
    world = World(registry())
    world.start(plain, "absent")
    world.run()
    txn = Overlay(world.reader)
    list(restored_runs.mark_runs(txn))
    assert runs.find(txn, "run/0/fare").restored


def test_a_test_names_the_child_that_cannot_start():
    """The test ends, since nothing can deploy the child."""
    with pytest.raises(UsageError, match=r"run/0/fare cannot start.*no workflow absent"):
        run(trip, "absent", real=True)


def test_a_call_declares_only_refusals():
    """Other errors reach the parent anyway."""
    with pytest.raises(UsageError, match="InvalidInput and UnknownDefinition"):
        CallWorkflow("fare", "fare").raises(ValueError)


@dataclass
class Ticket:
    """A result."""

    seat: int


RESULTS = {"none": None, "text": "12", "partial": {}, "class": int, "fits": Ticket(12)}


@durable(raises=[InvalidInput])
def issue(kind: str) -> Flow[Ticket]:
    """Return one of the results. Declaring the error of the conversion changes nothing."""
    yield from Now()
    return RESULTS[kind]


@durable
def renew(count: int) -> Flow[None]:
    """Continue with an input of another type."""
    return (yield from ContinueAsNew("two"))


@pytest.mark.parametrize("kind", ["none", "text", "partial", "class"])
def test_a_result_that_does_not_fit_parks_its_run(kind):
    """A test raises the bug."""
    with pytest.raises(InvalidInput, match=r"would park the run.*its result cannot be stored"):
        run(issue, kind)


@pytest.mark.long
def test_a_run_completes_once_its_annotation_is_mended(tmp_path):
    """A cancellation ends it too."""

    @durable(name="issue")
    def mended(kind: str) -> Flow[Ticket | None]:
        yield from Now()
        return RESULTS[kind]

    with BlockingNode(Registry.of(issue), listen="127.0.0.1:0", data=tmp_path, groups=1) as first:
        for run_id in ("kept", "dropped"):
            first.start(issue, "none", id=run_id)
        until(lambda: len(first.list("parked")) == 2)
        first.cancel("dropped")
        assert first.wait("dropped").status == "cancelled"
    with BlockingNode(Registry.of(mended), listen="127.0.0.1:0", data=tmp_path, groups=1) as second:
        assert second.wait("kept").status == "completed"


def test_a_new_input_that_does_not_fit_parks_its_run():
    """It is a bug like any other."""
    with pytest.raises(InvalidInput, match="would park the run"):
        run(renew, 1)


CALLER = """
workflow quote version 1 () -> int

workflow {name} version 1 () -> int {{
  try {{
    call price = quote()
    return price
  }} catch {caught} {{
    return 0
  }}
}}
"""


@durable
def quote():
    """Return text where the contract has a number."""
    yield from Now()
    return "free"


@pytest.mark.long
def test_a_result_that_breaks_a_contract_parks_the_caller():
    """Only a `catch` that names the error takes it."""
    with BlockingNode(Registry.of(quote), data=":memory:", listen="127.0.0.1:0", groups=1) as node:
        node.deploy(CALLER.format(name="named", caught="BadResult"))
        assert node.run("named") == 0
        node.deploy(CALLER.format(name="bare", caught=""))
        node.start("bare", id="bare")
        until(lambda: node.show("bare").status == "parked")
        assert "workflow quote" in node.show("bare").reason
        node.cancel("bare")
        assert node.wait("bare").status == "cancelled"


@pytest.mark.long
@pytest.mark.parametrize("caller", ["parent", "application"])
def test_a_canary_counts_the_starts_that_it_refuses(node, caller):
    """Its parked children then start on the older version. An input that both versions refuse does not count."""
    name = f"canary_of_{caller}"
    node.deploy(fare(name))
    node.deploy(fare(name, 2, "miles: int, zone: string"), percent=50, max_failed=5, min_runs=3)
    for number in range(12):
        with pytest.raises(InvalidInput):
            node.start_run(name, {"miles": "far"}, id=f"{name}-bad-{number}")
    assert node.compare_versions(name).canary.failed == 0
    ids = [f"{name}-{number}" for number in range(20)]
    for run_id in ids:
        if caller == "parent":
            node.start(trip, name, id=run_id)
        else:
            with suppress(InvalidInput):
                node.start_run(name, {"miles": 7}, id=run_id)
    until(lambda: node.compare_versions(name, 2).rolled_back)
    assert node.compare_versions(name, 2).only_in_canary[0].error == "StartRefused"
    if caller == "parent":
        assert [node.wait(each).result for each in ids] == [14] * len(ids)


@durable
def herald(name: str, is_declared: bool) -> Flow[str]:
    """Send a signal that starts its target."""
    step = RunRef(f"{name}-1").signal("go", start=name, input={"miles": 7})
    try:
        yield from step.raises(UnknownDefinition) if is_declared else step
    except WorkflowFailed as error:
        return error.name
    return "sent"


@pytest.mark.long
def test_a_message_waits_for_the_workflow_that_it_starts():
    """Unless its step declares the refusal."""
    with BlockingNode(Registry.of(herald), data=":memory:", listen="127.0.0.1:0", groups=1) as node:
        assert node.run(herald, "inbox", True) == "UnknownDefinition"
        for run_id in ("patient", "cancelled"):
            node.start(herald, "inbox", False, id=run_id)
            until(lambda run_id=run_id: "no workflow" in node.show(run_id).reason)
        node.cancel("cancelled")
        assert node.wait("cancelled").status == "cancelled"
        node.deploy(fare("inbox", body="signal go()\nawait go"))
        assert node.wait("patient").result == "sent"
        assert node.wait("inbox-1").result == 14


@dataclass
class Mailing:
    """What a child or a signal takes."""

    to: str
    dry_run: bool = False


@durable
def mailer(first: Mailing) -> Flow[list[bool]]:
    """Return the flags of its input and of a signal."""
    return [first.dry_run, (yield from ReceiveSignal("more", Mailing)).dry_run]


@durable
def campaign(in_input: str, in_signal: str) -> Flow[list[bool]]:
    """Send raw data with these keys."""
    child = RunRef((yield from StartWorkflow("mail", "mailer", {"to": "a", in_input: True})))
    yield from child.signal("more", {"to": "b", in_signal: True})
    return (yield from child.result())


@pytest.mark.long
def test_a_misspelt_key_between_runs_parks():
    """The field would get its default. A key that resembles no field is dropped, as from any caller."""
    options = {"data": ":memory:", "listen": "127.0.0.1:0", "groups": 1}
    with BlockingNode(Registry.of(campaign, mailer), **options) as node:
        assert node.run(campaign, "dry_run", "campaign_id") == [True, False]
        node.start(campaign, "dryrun", "dry_run", id="input")
        node.start(campaign, "dry_run", "dryrun", id="signal")
        until(lambda: {each.id for each in node.list("parked")} == {"input/0/mail", "signal"})
        assert all("dry_run" in each.reason for each in node.list("parked"))


@durable
def latecomer() -> Flow[list[bool]]:
    """Send a misspelt key, after a wait."""
    yield from ReceiveSignal("go")
    return (yield from campaign.function("dry_run", "dryrun"))


@virtual
async def test_a_sender_from_before_the_upgrade_continues(monkeypatch):
    """It cannot park, so a refusal would fail it."""
    monkeypatch.setattr(starts, "CURRENT", RELEASE_1_2)
    async with virtual_node(Registry.of(latecomer, mailer)) as node:
        old = await node.start(latecomer)
        monkeypatch.undo()
        await old.signal("go")
        assert await old.result("1m") == [True, False]
