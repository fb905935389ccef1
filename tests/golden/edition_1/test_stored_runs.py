"""What release 1.2.0 has stored in edition 1, or without `since`, continues under today's handling of errors."""

import asyncio
import shutil
import subprocess
import sys
import tarfile
from contextlib import closing
from importlib import import_module
from sqlite3 import connect
from types import SimpleNamespace

import pytest

from raftoral import BlockingNode, Registry, UsageError, Worker
from raftoral.cli import main
from raftoral.errors import DefinitionRefused
from raftoral.testing import replay
from tests.archives import extract_all
from tests.golden.edition_1.record import ENDED, HERE, WAITING
from tests.harness.bench.processes import free_port
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("edition_1")]


@pytest.fixture(scope="module", params=["plain", "encrypted"])
def upgraded(request, tmp_path_factory):
    """Start the application's upgraded code on the stored data. Each test has runs of its own."""
    folder = tmp_path_factory.mktemp(request.param)
    with tarfile.open(HERE / f"{request.param}.tar.xz") as archive:
        extract_all(archive, folder)
    shutil.copy(HERE / "shop.py", folder)
    shutil.copy(HERE / "upgraded_flows.py.txt", folder / "flows.py")
    keys = folder / "keys.json" if request.param == "encrypted" else None
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        patch.setenv("SHOP_DATABASE", str(folder / "shop.db"))
        patch.setenv("RAFTORAL_ENCRYPTION", str(keys or ""))
        for name in ("shop", "flows"):
            patch.delitem(sys.modules, name, raising=False)
        shop, flows = map(import_module, ("shop", "flows"))
        http = f"127.0.0.1:{free_port()}"
        options = {"listen": "127.0.0.1:0", "http": http, "storage": "sqlite", "encryption": keys}
        with BlockingNode(flows.registry, data=folder / "data", **options) as node:
            yield SimpleNamespace(
                node=node, shop=shop, flows=flows, folder=folder, url=f"http://{http}"
            )
        del sys.modules["shop"], sys.modules["flows"]


@pytest.fixture
def node(upgraded):
    """Return the node."""
    return upgraded.node


@pytest.fixture
def shop(upgraded):
    """Return the activities, which fail only as this test says."""
    yield upgraded.shop
    upgraded.shop.FAULTS.clear()


def work_for(shop, what):
    """Return the activities that have worked with an argument since the upgrade."""
    return [name for name, each in shop.LEDGER if each == what]


def held_step(node, run_id):
    """Wait until a step of a run is held, and return its path."""
    until(lambda: node.show(run_id).holds, 30)
    return node.show(run_id).holds[0].path


def test_no_run_is_parked_by_the_upgrade(node):
    """The release check has replayed them, also inside a saga and after a skipped compensation."""
    assert {node.show(run_id).status for run_id in {*WAITING} - {"rwf.remote"}} == {"running"}


@pytest.mark.parametrize(("run_id", "first"), [("fallback", "ship"), ("rwf.fallback", "card")])
def test_a_lost_response_holds_the_step_until_a_verdict(node, shop, run_id, first):
    """The fallback would pay again."""
    shop.FAULTS[first] = "lost"
    node.signal(run_id, "go")
    step = held_step(node, run_id)
    assert work_for(shop, run_id) == [first]
    node.resolve(run_id, step, "fail")
    assert node.wait(run_id, 30).result == f"invoice {run_id}"


def test_a_lost_response_on_a_worker_holds_the_step(upgraded, node, shop):
    """The owner decides, wherever the step runs."""

    async def take_the_step():
        async with Worker(Registry.of(shop.remote_card), upgraded.url, token=token):
            await asyncio.to_thread(held_step, node, "rwf.remote")

    token = node.create_token(["work"])
    shop.FAULTS["remote_card"] = "lost"
    node.signal("rwf.remote", "go")
    asyncio.run(take_the_step())
    assert work_for(shop, "rwf.remote") == ["remote_card"]


def test_a_stored_program_gets_the_errors_that_it_names(node, shop):
    """Its activity declares nothing. An error of an expression still fails the run."""
    shop.FAULTS["card"] = "declined"
    run = node.start_run("rwf.fallback", ["declined"])
    node.signal(run.id, "go")
    assert run.result(30) == "declined"
    node.signal("rwf.dividing", "go")
    assert node.wait("rwf.dividing", 30).error.name == "DivisionByZero"


def test_retry_1_stays_one_attempt(node, shop):
    """It was stored like no `retry`, which now outlasts an outage."""
    shop.FAULTS["card"] = "down"
    node.signal("rwf.once", "go")
    held_step(node, "rwf.once")
    assert shop.ATTEMPTS.count(("card", "rwf.once")) == 1


def test_the_loser_of_a_stored_race_is_held_before_the_winner_pays(node, shop):
    """The program says nothing about the work of a loser."""
    shop.FAULTS["card"] = "hangs"
    node.signal("rwf.racing", "go")
    until(lambda: work_for(shop, "rwf.racing"))
    node.signal("rwf.racing", "hurry")
    step = held_step(node, "rwf.racing")
    assert work_for(shop, "rwf.racing") == ["card"]
    node.resolve("rwf.racing", step, "fail")
    assert node.wait("rwf.racing", 30).result == "invoice"


def test_a_saved_history_needs_no_record_of_its_compensations(upgraded, tmp_path):
    """Without a cluster, nothing shows that the converted code is the deployed one."""
    command = [sys.executable, "-m", "raftoral"]
    export = [
        "history",
        "in_saga",
        "--export",
        tmp_path / "in_saga.rhx",
        "--node",
        upgraded.folder / "data",
    ]
    subprocess.run([*command, *export], check=True)
    check = ["replay-check", upgraded.folder / "flows.py", tmp_path]
    done = subprocess.run([*command, *check], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_run_inside_a_saga_compensates(node, shop):
    """Its step has recorded no compensation."""
    shop.FAULTS["ship"] = "declined"
    node.signal("in_saga", "go")
    assert node.wait("in_saga", 30).error.name == "Declined"
    assert work_for(shop, "reserve in_saga") == ["release"]


def test_only_a_past_saga_skips_a_compensation(node):
    """The same code reports it the second time."""
    node.signal("skipping", "go")
    assert node.wait("skipping", 30).error.name == "CompensationFailed"


def test_only_a_past_step_keeps_references_for_its_compensation(node, shop):
    """A new run of the same version copies them."""
    for run_id in ("seats", node.start_run("seats", ["new"]).id):
        node.signal(run_id, "go")
        assert node.wait(run_id, 30).error.name == "Full"
    assert [what for name, what in shop.LEDGER if name == "free"] == ["a+b", "a"]


def test_a_parent_keeps_the_version_of_the_function_that_it_passes(node):
    """The upgrade has pinned that function."""
    node.signal("two_children", "go")
    assert node.wait("two_children", 30).result == "card two_children"


def test_an_agent_continues_its_turn(node, shop):
    """Only the request that was in flight is repeated."""
    assert node.wait("agent", 30).result == "refunded"
    assert [each for each in shop.LEDGER if each[0] in ("model", "refund")] == [("model", "second")]


def test_a_transactional_step_that_had_committed_is_not_repeated(upgraded, node):
    """The node of 1.2.0 was killed before it settled the step."""
    assert node.wait("entry", 30).result == "booked entry"
    with closing(connect(upgraded.folder / "shop.db")) as database:
        assert database.execute("select * from entries").fetchall() == [("entry",)]


def test_a_run_that_has_compensated_is_not_retried_but_started_again(node):
    """The refusal names that policy."""
    with pytest.raises(
        UsageError, match=r"run rwf\.undone: a retry never goes back .*`retry_failed`"
    ):
        node.retry("rwf.undone")
    run = node.start_run("rwf.undone", ["rwf.undone"], id="rwf.undone", policy="retry_failed")
    assert run.result(30) == "card rwf.undone"


def test_a_retried_parent_parks_if_its_child_refuses_the_retry(node, shop):
    """Its `catch` would take the refusal for a failure of the child. The advice leads on."""
    parked = node.wait("rwf.parent", 30, or_parked=True)
    assert parked.status == "parked"
    assert work_for(shop, "rwf.parent") == ["reserve"]
    assert (
        "cannot be retried: a retry never goes back past work" in parked.reason or parked.encrypted
    )
    node.cancel("rwf.parent")
    assert node.wait("rwf.parent", 30).status == "cancelled"
    assert work_for(shop, "rwf.parent") == ["reserve", "release"]
    node.start_run("rwf.parent", ["rwf.parent"], id="rwf.parent", policy="retry_failed").result(30)
    assert work_for(shop, "rwf.parent")[2:] == ["reserve", "card"]


def test_the_same_file_is_already_deployed_unless_the_checker_refuses_it(node):
    """A comment or `edition 2` is no change."""
    once = (HERE / "once.rwf.txt").read_text()
    for text in (once, f"# Pays.\n{once}", once.replace("version 1", "version 1 edition 2")):
        assert not any(each.new for each in node.deploy(text))
    with pytest.raises(DefinitionRefused, match="RWF0350"):
        node.deploy((HERE / "programs.rwf.txt").read_text())


@pytest.mark.parametrize("name", ENDED)
def test_an_export_replays_offline_and_in_the_debugger(upgraded, name):
    """With references or with copies, as its version was deployed."""
    export = upgraded.folder / f"{name}.rhx"
    replay(export, upgraded.flows.registry)
    script = upgraded.folder / "script.txt"
    script.write_text("continue\n")
    app = str(upgraded.folder / "flows.py")
    assert main(["debug", str(export), "--app", app, "--script", str(script)]) == 0
