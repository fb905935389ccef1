"""A database that has gone back is noticed, and no run builds on a lost commit."""

import asyncio
import functools
import re
import shlex
import sqlite3
import threading
import time
from contextlib import ExitStack, closing

import pytest
import sqlalchemy as sa

from raftoral import (
    BlockingNode,
    CallWorkflow,
    Compute,
    ContinueAsNew,
    Flow,
    ForEach,
    ReceiveSignal,
    Registry,
    Saga,
    UsageError,
    WorkflowFailed,
    activity,
    cli,
    durable,
)
from raftoral.interface.explanations import headline
from raftoral.replay import history
from raftoral.replay.activity.context import attempt_context
from raftoral.runtime.transactions import damaged_runs
from raftoral.security.keys import create_ring
from raftoral.sqlalchemy import Transactions
from raftoral.transactions import loss_report, missing_rows, relay, sending
from tests.advice.following import follow
from tests.frameworks.bank import Bank, transfer
from tests.frameworks.urls import new_url
from tests.restoring import restore_open
from tests.waiting import until

pytestmark = [pytest.mark.xdist_group("frameworks"), pytest.mark.long]

on_each_database = pytest.mark.parametrize("bank", ["sqlite", "postgres", "mariadb"], indirect=True)


@pytest.fixture
def new_bank(request, tmp_path, monkeypatch):
    """Return a function that creates a bank. Its tables are dropped, since a server's other schemas count too."""
    monkeypatch.setattr(relay, "POLL_S", 0.02)
    monkeypatch.setattr(loss_report, "POLL_S", 0.02)
    monkeypatch.setattr(loss_report, "RETRY_S", 0.02)
    monkeypatch.setattr(missing_rows, "CLOCK_SKEW_MS", 0)
    banks = []

    def create(kind="sqlite", *arguments, **options):
        banks.append(Bank(new_url(request, kind), tmp_path, *arguments, **options))
        return banks[-1]

    yield create
    for each in banks:
        each.sql.table.drop(each.engine, checkfirst=True)
        each.engine.dispose()


@pytest.fixture
def bank(request, new_bank):
    """Return a bank on SQLite, or on the kind of database that the test asks for."""
    return new_bank(getattr(request, "param", "sqlite"))


@pytest.fixture
def compare(monkeypatch):
    """Return a function that waits for a whole comparison of the histories with the table."""
    ended, original = [], loss_report.LossReport._compare

    async def counted(self):
        await original(self)
        ended.append(self)

    def wait():
        ended.clear()
        until(lambda: len(ended) > 2)

    monkeypatch.setattr(loss_report.LossReport, "_compare", counted)
    return wait


@pytest.fixture
def no_report(monkeypatch):
    """Let the report compare only once, at the node's start."""
    monkeypatch.setattr(loss_report, "POLL_S", 60)


@pytest.fixture
def watches(monkeypatch):
    """Return a list that gets the `RowWatch` of each node, in the order of their starts."""
    found, original = [], loss_report.LossReport.__init__

    def noted(self, node, source, watch):
        original(self, node, source, watch)
        found.append(watch)

    monkeypatch.setattr(loss_report.LossReport, "__init__", noted)
    return found


@pytest.mark.in_ci("postgres")
@on_each_database
@pytest.mark.usefixtures("no_report")
def test_no_step_builds_on_a_lost_debit(bank, watches):
    """That holds for credits and for both kinds of compensation, and needs no report."""
    with bank.running():
        until(lambda: watches and not watches[0].unscanned)
        bank.debit("kept")
        restore = bank.dump()
        bank.debit("credited")
        bank.debit("refunded")
        bank.debit("wired", refund="wire")
        bank.debit("once", "once")
        restore()
        for name in ("credited", "refunded", "wired", "once"):
            view = bank.decide(name, name in ("credited", "once"))
            assert (view.status, view.park_code) == ("parked", "missing_rows")
            assert "has lost the SQL of this run's committed step `debit`" in view.reason
        assert bank.decide("kept", False).status == "failed"
    assert (bank.ledger(), bank.wired) == (["kept debit", "kept refund"], [])


@pytest.mark.in_ci("postgres")
@on_each_database
def test_exactly_the_damaged_runs_are_named(bank, caplog):
    """The log and the warning have live and ended runs, with their steps. A plain step then parks too."""
    with bank.running():
        bank.debit("kept")
        bank.debit("half")
        restore = bank.dump()
        bank.decide("half")
        bank.debit("live", credit="wire")
        restore()
        until(lambda: bank.named() == {"half", "live"})
        (warning,) = bank.warnings()
        assert warning.severity == "warning"
        assert (
            "half (step `credit`, from event 3), live (step `debit`, from event 1)" in warning.text
        )
        assert re.search("run half: .* from event 3 on: credit", caplog.text)
        assert bank.decide("live").status == "parked"
        assert bank.decide("kept").status == "completed"
        hint = warning.hint
        assert "half" in follow(hint, "transactions/loss_report.py: attention", bank.option)
        assert "credit" in follow(
            hint, "transactions/loss_report.py: history RUN", bank.option, RUN="half"
        )
        assert "INSERT" in follow(
            hint, "transactions/loss_report.py: show RUN", bank.option, RUN="half"
        )
        follow(hint, "transactions/loss_report.py: delete", f"half {bank.option}")
        until(lambda: bank.named() == {"live"})
    with bank.running():  # The node adopts the parked run before it has scanned.
        until(lambda: bank.named() == {"live"})
        assert bank.settled("live").status == "parked"
    assert bank.wired == []


@pytest.mark.in_ci("fork-postgres")
@on_each_database
@pytest.mark.parametrize("road", ["terminate", "fork", "skip", "insert"])
def test_each_printed_road_leads_to_a_right_ledger(bank, road):
    """A plain resume parks the run again."""
    with bank.running() as node:
        restore = bank.dump()
        bank.debit("it's")
        restore()
        reason = bank.decide("it's", False).reason
        until(bank.warnings)
        epoch = node.show("it's").epoch
        node.resume("it's")
        until(lambda: node.show("it's").epoch > epoch and bank.settled("it's").reason == reason)
        if road == "insert":
            bank.query("insert into ledger values ('it''s debit')")
            bank.query(re.search("INSERT .*;", reason)[0])
            follow(reason, "runtime/transactions/loss_reasons.py: resume VALUE", bank.option)
        elif road == "skip":
            follow(reason, "runtime/transactions/loss_reasons.py: skip VALUE VALUE", bank.option)
        else:
            follow(reason, "runtime/transactions/loss_reasons.py: terminate VALUE", bank.option)
        if road == "fork":
            follow(
                reason, "runtime/transactions/loss_reasons.py: fork VALUE --at VALUE", bank.option
            )
            (fork,) = (each.id for each in node.list() if each.id != "it's")
            bank.decide(fork, False)
        until(lambda: node.show("it's").ended)
        if road in ("terminate", "fork"):
            node.delete("it's")
        until(lambda: not bank.warnings())
    assert bank.ledger() == (["it's debit", "it's refund"] if road in ("fork", "insert") else [])


def test_a_restore_of_the_cluster_repeats_the_lost_steps(bank, compare, tmp_path):
    """A backup that is too new is reported again."""
    with bank.running() as node:
        bank.debit("a")
        (tmp_path / "older").write_bytes(b"".join(node.backup()))
        restore = bank.dump()
        bank.decide("a")
        (tmp_path / "newer").write_bytes(b"".join(node.backup()))
    restore()
    restore_open(tmp_path / "newer", tmp_path / "of-newer")
    with bank.running("of-newer"):
        until(lambda: bank.named() == {"a"})
        (warning,) = bank.warnings()
    follow(
        warning.hint,
        "transactions/loss_report.py: restore",
        f"{tmp_path}/older --data {tmp_path}/of-older",
    )
    with bank.running("of-older") as node:
        until(node.reopen)
        assert bank.decide("a").status == "completed"
        compare()
        assert not bank.warnings()
    assert bank.ledger() == ["a credit", "a debit"]


@durable
def mailed() -> Flow[None]:
    """Do plain work between two entries."""
    yield from Compute("debit", "post", "debit")
    yield from Compute("mail", "wire", "mail")
    yield from ReceiveSignal("approved", bool)
    yield from Compute("credit", "post", "credit")


def test_no_fork_is_offered_that_would_repeat_other_work(bank):
    """The mail after the lost step has been sent."""
    bank.workflows.append(mailed)
    with bank.running() as node:
        restore = bank.dump()
        node.start_run("mailed", id="a")
        until(lambda: bank.wired)
        restore()
        reason = bank.decide("a").reason
    assert "raftoral terminate a" in reason
    assert "fork" not in reason


def test_doctor_offers_no_fork(bank):
    """It would send the mail again, and the report cannot know whether the operator has forked already."""
    bank.workflows.append(mailed)
    with bank.running() as node:
        restore = bank.dump()
        node.start_run("mailed", id="a")
        bank.decide("a")
        restore()
        (warning,) = until(bank.warnings)
    assert "raftoral fork" not in warning.hint


def test_no_fork_is_offered_after_an_attempt_that_has_left_no_event(bank):
    """The node stopped during the mail. A plain step that was always withheld keeps the offer."""
    has_started = threading.Event()

    @activity("slow", idempotent=True)
    async def slow(text):
        has_started.set()
        await asyncio.Event().wait()

    bank.activities.append(slow)
    restore = bank.dump()
    with bank.running(stop_grace=0) as node:
        bank.debit("attempted", credit="slow")
        bank.debit("withheld", credit="slow")
        node.signal("attempted", "approved", True)
        assert has_started.wait(60)
    restore()
    with bank.running():
        assert "raftoral fork" not in bank.settled("attempted").reason
        assert "raftoral fork withheld" in bank.decide("withheld").reason


def _purchase(name):
    yield from Compute("charge", "wire", f"{name} charge").compensate("wire", f"{name} refund")
    yield from Compute("note", "post", f"{name} note")
    yield from Compute("hold", "post", f"{name} hold").compensate("post", f"{name} release")
    if not (yield from ReceiveSignal("approved", bool)):
        raise WorkflowFailed("Rejected", "the purchase was rejected")
    yield from Compute("issue", "post", f"{name} issue")


@durable
def purchase(name: str, loops: bool = False) -> Flow[None]:
    """Buy in a saga, and apologize if that fails. The next generation only waits."""
    try:
        if name:
            yield from Saga(_purchase(name))
    except WorkflowFailed:
        yield from Compute("apology", "post", f"{name} apology")
    if loops:
        yield from ContinueAsNew("")
    yield from ReceiveSignal("closed")


def lose_purchase(bank, **input):
    """Start the purchase `a`, and lose its SQL while it waits for the approval."""
    restore = bank.dump()
    bank.node.start_run("purchase", {"name": "a", **input}, id="a")
    until(lambda: "approved" in bank.node.show("a").waiting_for)
    restore()
    until(bank.named)


def test_the_printed_commands_undo_all_that_is_not_lost(bank, compare):
    """The charge is refunded, and the lost hold is not released."""
    bank.workflows.append(purchase)
    with bank.running() as node:
        lose_purchase(bank)
        choice = re.search("To compensate only .*?`\\.", bank.decide("a").reason)[0]
        commands = [shlex.split(each) for each in re.findall("`raftoral ([^`]+)`", choice)]
        assert [each[0] for each in commands] == ["cancel", "skip", "skip"]
        for words in commands:
            assert cli.main([*words, "--node", str(bank.data)], ends_process=False) == 0
        until(lambda: node.show("a").status == "cancelled")
        until(lambda: not bank.warnings())
    assert (bank.wired, bank.ledger()) == (["a charge", "a refund"], [])


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("credit", ["post", "wire"])
def test_a_skip_does_not_let_a_run_continue_on_its_lost_step(bank, compare, credit):
    """The run parks again and stays named, until a cancellation has ended its saga."""
    with bank.running() as node:
        restore = bank.dump()
        bank.debit("a", credit=credit)
        restore()
        until(bank.named)
        epoch = bank.decide("a").epoch
        node.skip("a", "undo/debit")
        until(lambda: node.show("a").epoch > epoch and node.show("a").status == "parked")
        compare()
        assert bank.named() == {"a"}
        assert "raftoral skip" not in node.show("a").reason
        follow(
            node.show("a").reason, "runtime/transactions/loss_reasons.py: cancel VALUE", bank.option
        )
        until(lambda: node.show("a").status == "cancelled")
        until(lambda: not bank.warnings())
    assert (bank.ledger(), bank.wired) == ([], [])


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("loops", [False, True])
def test_a_run_continues_once_its_saga_has_compensated(bank, compare, loops):
    """It counts as repaired, also after a restart. That includes a lost step without a compensation."""
    bank.workflows.append(purchase)
    with bank.running() as node:
        lose_purchase(bank, loops=loops)
        node.skip("a", "undo/hold")
        node.skip("a", "undo/note")
        compare()
        assert bank.named() == {"a"}
        node.signal("a", "approved", False)
        until(lambda: "closed" in node.show("a").waiting_for)
        until(lambda: not bank.warnings())
    with bank.running():
        compare()
        assert not bank.warnings()
    assert (bank.wired, bank.ledger()) == (["a charge", "a refund"], ["a apology"])


@durable
def monthly(name: str) -> Flow[None]:
    """Debit once, and then only wait in each generation."""
    if name:
        yield from Compute("debit", "post", f"{name} debit")
    yield from ReceiveSignal("approved", bool)
    yield from ContinueAsNew("")


@pytest.mark.in_ci("postgres")
@on_each_database
def test_a_loss_stays_named_until_it_is_repaired_or_its_run_is_gone(bank, compare, capsys):
    """A purge, a new generation, a second loss of the record and a restart do not end that."""
    bank.workflows.append(monthly)

    def printed(*words):
        assert cli.main([*words, "--node", str(bank.data)], ends_process=False) == 0
        return " ".join(capsys.readouterr().out.split())

    with bank.running() as node:
        compare()
        restore = bank.dump()
        node.run("batch", name="ended", sizes=[2])
        bank.debit("looping", "monthly")
        restore()
        until(lambda: len(bank.named()) == 2)
        (ended,) = bank.named() - {"looping"}
        node.signal("looping", "approved", True)
        until(lambda: node.show("looping").generation)
        restore()
        bank.query("insert into ledger values ('other')")
        bank.debit("other")
        bank.decide("other")
        assert bank.sql.purge(node, older_than="0s")
        compare()
    with bank.running() as node:
        compare()
        assert bank.named() == {ended, "looping"}
        assert [(each.id, each.count) for each in node.attention().damaged] == [
            (ended, 2),
            ("looping", 1),
        ]
        assert "2 runs have lost commits" in (listed := printed("attention"))
        assert "looping" in listed
        assert "has lost the SQL of steps" in printed("show", ended)
        assert not node.show("other").losses
        bank.query(node.show("looping").losses[0].insert)
        until(lambda: bank.named() == {ended})
        node.delete(ended)
        until(lambda: not bank.warnings())
        until(
            lambda: bank.query("select failure from raftoral_results where run_id = ''") == [None]
        )


def test_the_list_of_damaged_runs_says_where_it_is_cut(bank, monkeypatch):
    """It has the oldest."""
    monkeypatch.setattr(damaged_runs, "LISTED_MAX", 2)
    with bank.running() as node:
        restore = bank.dump()
        for name in "abc":
            bank.debit(name)
        restore()
        until(lambda: len(bank.named()) == 3)
        view = node.attention()
    assert ([each.id for each in view.damaged], view.more_damaged) == (["a", "b"], True)
    assert "More than 2 runs have lost commits" in headline(view)


@pytest.mark.release
def test_every_node_shows_a_loss(bank, tmp_path):
    """Of four nodes, one does not store the run. The last has no database."""
    with ExitStack() as stack:
        nodes = []
        for number in range(5):
            options = {"join": nodes[0].status().nodes[0].address} if nodes else {"groups": 1}
            registry = bank.registry() if number < 4 else Registry()
            node = BlockingNode(registry, data=":memory:", listen="127.0.0.1:0", **options)
            nodes.append(stack.enter_context(node))
        bank.node, restore = nodes[0], bank.dump()
        bank.debit("a")
        bank.decide("a")
        restore()
        for node in nodes:
            until(
                lambda node=node: (
                    [each.steps for each in node.show("a").losses] == [["debit", "credit"]]
                )
            )
            until(lambda node=node: [each.id for each in node.attention().damaged] == ["a"])
        until(lambda: len(bank.warnings()) == 1)


@durable
def debits(name: str, depth: int) -> Flow[None]:
    """Debit in this run, or in a descendant."""
    if depth:
        yield from CallWorkflow("below", "debits", name, depth - 1)
    else:
        yield from Compute("debit", "post", f"{name} debit")


@durable
def family(name: str, depth: int = 0, width: int = 1, credit: str = "post") -> Flow[None]:
    """Credit what descendants have debited."""

    def call(_item):
        yield from CallWorkflow("child", "debits", name, depth)

    yield from ForEach("children", [*range(width)], call)
    yield from ReceiveSignal("approved", bool)
    yield from Compute("credit", credit, f"{name} credit")


def start_family(bank, name, **input):
    """Start a parent, and wait until its children have completed."""
    bank.node.start_run("family", {"name": name, **input}, id=name)
    until(lambda: "approved" in bank.node.show(name).waiting_for)


@pytest.mark.in_ci("postgres")
@on_each_database
@pytest.mark.usefixtures("no_report")
def test_no_parent_builds_on_a_lost_commit_of_a_descendant(bank, watches):
    """That needs no report. The printed statement is for the descendant's row."""
    bank.workflows += [debits, family]
    with bank.running() as node:
        until(lambda: watches and not watches[0].unscanned)
        start_family(bank, "kept", depth=1, width=2)
        restore = bank.dump()
        inputs = {"child": {}, "grandchild": {"depth": 1}, "wide": {"width": 40}}
        for name, input in inputs.items():
            start_family(bank, name, **input)
        restore()
        reasons = {name: bank.decide(name).reason for name in inputs}
        for name, reason in reasons.items():
            assert f"the committed step `debit` of run {name}/0/" in reason
            assert "raftoral fork" not in reason
        assert bank.decide("kept").status == "completed"
        bank.query("insert into ledger values ('child debit')")
        bank.query(re.search("INSERT .*;", reasons["child"])[0])
        follow(reasons["child"], "runtime/transactions/loss_reasons.py: resume VALUE", bank.option)
        until(lambda: node.show("child").ended)
    assert bank.ledger() == ["child credit", "child debit", "kept credit", *["kept debit"] * 2]


@durable
def calling(name: str, waits: bool) -> Flow[None]:
    """Transfer in a child, or after a child has completed."""
    if waits:
        yield from CallWorkflow("child", "transfer", name)
    else:
        yield from CallWorkflow("child", "batch", name, [])
        yield from transfer.function(name)


def test_the_choices_of_a_parked_run_consider_its_family(bank):
    """A child's parent is terminated first, and a run with a child is not forked."""
    bank.workflows.append(calling)
    with bank.running() as node:
        restore = bank.dump()
        node.start_run("calling", ["a", True], id="a")
        node.start_run("calling", ["b", False], id="b")
        until(lambda: len(bank.ledger()) == 2)
        until(lambda: all("approved" in node.show(each).waiting_for for each in ("a/0/child", "b")))
        restore()
        assert "first use `raftoral terminate a`" in bank.decide("a/0/child").reason
        reason = bank.decide("b").reason
    assert "raftoral terminate b" in reason
    assert "fork" not in reason


def test_a_plain_step_of_a_parent_parks_once_its_child_is_named(bank, compare, tmp_path):
    """Rows that a purge has deleted are no loss, and the histories may be encrypted."""
    bank.workflows += [debits, family]
    create_ring(tmp_path / "keys")
    with bank.running(encryption=tmp_path / "keys"):
        compare()
        start_family(bank, "purged")
        bank.sql.purge(bank.node, older_than="0s")
        assert bank.query("select run_id from raftoral_results") == [""]
        restore = bank.dump()
        start_family(bank, "lost", credit="wire")
        restore()
        until(bank.named)
        assert bank.decide("lost").status == "parked"
        assert bank.decide("purged").status == "completed"
    assert bank.wired == []


@pytest.mark.in_ci(1)
@pytest.mark.usefixtures("no_report")
@pytest.mark.parametrize("lost", [1, 39])
def test_the_loss_of_the_newest_commits_of_a_wide_fan_out_is_found(bank, lost):
    """The next group shares one look-up, in place of 40 keys in each of its attempts."""
    with bank.running() as node:
        node.start_run("batch", {"name": "a", "sizes": [40, -40]}, id="a")
        until(lambda: len(bank.ledger()) == 40)
        for entry in bank.query(f"select entry from ledger order by rowid desc limit {lost}"):
            item = entry.rpartition(".")[2]
            bank.query(f"delete from raftoral_results where step = 'group0[{item}]/post'")
        assert bank.decide("a").status == "parked"
    assert len(bank.ledger()) == 40


@pytest.mark.usefixtures("no_report")
def test_a_step_looks_for_few_rows_and_its_reason_has_all(bank, monkeypatch):
    """Each step vouches for those before it, so the cost of a step does not grow with its history."""
    counts, lacks_any = [], missing_rows.lacks_any

    def counted(database, steps, row):
        counts.append(len(steps))
        return lacks_any(database, steps, row)

    monkeypatch.setattr(missing_rows, "lacks_any", counted)
    with bank.running() as node:
        restore = bank.dump()
        node.start_run("batch", {"name": "a", "sizes": [*[1] * 10, -1]}, id="a")
        until(lambda: len(bank.ledger()) == 10)
        restore()
        reason = bank.decide("a").reason
    assert counts == [1] * 10
    assert "steps `group0[0]/post`, `group1[0]/post`, `group2[0]/post` and 7 more" in reason


@pytest.mark.in_ci("postgres")
@on_each_database
def test_purges_retries_forks_and_generations_are_no_loss(bank, compare):
    """The purge comes from a script without the option."""
    script = Transactions(bank.engine, outbox=True)
    with bank.running() as node:
        compare()
        node.run("batch", name="rounds", sizes=[1, 2], rounds=3)
        for name, options in {"retried": {}, "renewed": {"new_keys": True}}.items():
            bank.failing = {f"{name} credit"}
            bank.debit(name, "once")
            assert bank.decide(name).status == "failed"
            bank.failing = set()
            node.retry(name, **options)
            assert bank.settled(name).status == "completed"
        bank.debit("source")
        node.terminate("source")
        node.fork("source", 2, new_id="fork")
        assert bank.decide("fork").status == "completed"
        bank.debit("revived")
        node.terminate("revived")
        node.retry("revived")
        compare()
        assert not bank.warnings()
        assert script.purge(node, older_than="0s") > 10
    with bank.running():
        compare()
        assert not bank.warnings()
        assert bank.decide("revived").status == "completed"


def test_a_purge_that_was_lost_excuses_nothing(bank, compare):
    """Its record goes back with the database."""
    with bank.running() as node:
        compare()
        restore = bank.dump()
        bank.debit("a")
        bank.decide("a")
        bank.sql.purge(node, older_than="0s")
        restore()
        until(lambda: bank.named() == {"a"})


def test_a_result_without_a_row_is_no_loss(bank, compare):
    """A decorator returns a default in place of the function's error."""
    post = bank.activities[0].function

    @functools.wraps(post)
    def lenient(text):
        try:
            return post(text)
        except Exception:
            return None

    bank.activities[0], bank.failing = activity("post")(lenient), {"a debit"}
    with bank.running():
        bank.debit("a")
        assert bank.decide("a").status == "completed"
        compare()
        assert not bank.warnings()


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_each_database_is_compared_with_its_own_steps(new_bank, compare, tmp_path, is_encrypted):
    """A step in one database waits for the rows of the other."""
    bank, other = new_bank(), new_bank()
    bank.activities.append(activity("other")(other.activities[0].function))
    if is_encrypted:
        create_ring(tmp_path / "keys")
    with bank.running(**({"encryption": tmp_path / "keys"} if is_encrypted else {})):
        bank.debit("whole", credit="other")
        assert bank.decide("whole").status == "completed"
        restore = bank.dump()
        bank.debit("lost", credit="other")
        restore()
        assert bank.decide("lost").status == "parked"
        compare()
        until(lambda: bank.named() == {"lost"})
    assert other.ledger() == ["whole credit"]


def test_a_function_that_is_not_registered_is_watched(bank):
    """A workflow passes it to `Compute`, and the registry has another activity of its database."""
    plain = bank.sql.transactional(lambda connection: None)
    renamed = activity("renamed")(bank.sql.transactional(lambda connection: None))

    def direct() -> Flow[None]:
        yield from Compute("plain", plain)
        yield from Compute("renamed", renamed)

    bank.workflows.append(durable("direct")(direct))
    with bank.running() as node:
        restore = bank.dump()
        node.run("direct")
        restore()
        until(lambda: any("steps `plain`, `renamed`" in each.text for each in bank.warnings()))


def test_serializable_steps_are_guarded(new_bank, compare):
    """They look for rows by inserting them, and leave none behind."""
    bank = new_bank("postgres", isolation_level="SERIALIZABLE")
    with bank.running():
        compare()  # That writes the row `purge`, which the dump must have.
        bank.debit("kept")
        restore = bank.dump()
        bank.debit("lost")
        restore()
        assert (bank.decide("kept").status, bank.decide("lost").status) == ("completed", "parked")
    assert bank.query("select step from raftoral_results where run_id <> '' order by 1") == [
        "credit",
        "debit",
    ]


def test_rows_in_the_schema_of_a_tenant_are_found(new_bank, compare):
    """The steps have another search path than the node's own connection."""
    bank = new_bank("postgres")
    bank.query(
        "create schema tenant; create table tenant.raftoral_results (like raftoral_results including all)"
    )
    options = {"options": "-c search_path=tenant,public"}
    tenant = sa.create_engine(bank.engine.url, connect_args=options, poolclass=sa.NullPool)
    original = bank.sql._database

    def database():
        return (Transactions(tenant)._database if attempt_context.get(None) else original)()

    bank.sql._database = database
    with bank.running():
        bank.debit("kept")
        bank.debit("lost")
        compare()
        assert not bank.warnings()
        bank.query("delete from tenant.raftoral_results where run_id = 'lost'")
        until(lambda: bank.named() == {"lost"})
        assert (bank.decide("kept").status, bank.decide("lost").status) == ("completed", "parked")


def test_a_plain_step_does_not_wait_for_a_database_that_is_down(bank, compare, monkeypatch):
    """A compensation does, and continues by itself."""
    with bank.running() as node:
        bank.debit("plain", credit="wire")
        bank.debit("undone", refund="wire")
        compare()
        calls = []
        with monkeypatch.context() as outage:
            outage.setattr(missing_rows, "look_up", lambda *_, steps: calls.append(steps) or 1 / 0)
            node.signal("undone", "approved", False)
            assert bank.decide("plain").status == "completed"
            until(lambda: sum([each.run_id for each in steps] == ["undone"] for steps in calls) > 1)
            assert bank.wired == ["plain credit"]
        assert bank.settled("undone").status == "failed"
    assert bank.wired == ["plain credit", "undone refund"]


@pytest.mark.release
def test_the_other_members_notice_what_a_stopped_owner_has_committed(bank, watches, tmp_path):
    """No connection breaks, and the new owner of a run withholds its plain step."""
    with ExitStack() as stack:
        nodes = []
        for number in range(3):
            options = {"join": nodes[0].status().nodes[0].address} if nodes else {"groups": 1}
            node = BlockingNode(
                bank.registry(), data=tmp_path / f"n{number}", listen="127.0.0.1:0", **options
            )
            nodes.append(stack.enter_context(node))
        until(lambda: nodes[0].status().survives == 1)
        bank.node, restore = nodes[0], bank.dump()
        bank.debit("a", credit="wire")
        owner = next(each for each in nodes if each.id == nodes[0].show("a").owner)
        nodes.remove(owner)
        owner.stop()
        restore()
        until(lambda: sum("a" in each.named for each in watches) == 2)
        bank.node = nodes[0]
        assert bank.decide("a").status == "parked"
    assert bank.wired == []


# ------------------------------------------------------------------ the outbox
def send_start(bank, name, id):
    """Commit the start of a transfer, and return the state and the error of its row once it has been tried."""
    with bank.engine.begin() as connection:
        bank.sql.start(connection, transfer, [name], id=id)
    until(lambda: not bank.query("select 1 from raftoral_outbox where state = 'pending'"))
    return [
        bank.query(f"select {each} from raftoral_outbox order by id")[-1]
        for each in ("state", "error")
    ]


@on_each_database
def test_a_start_does_not_join_the_run_of_a_lost_row(bank, compare):
    """It still joins one whose row is there, or has been purged."""
    with bank.running() as node:
        compare()
        send_start(bank, "a", "purged")
        time.sleep(0.002)
        bank.sql.purge(node, older_than="0s")
        time.sleep(0.002)
        send_start(bank, "a", "kept")
        restore = bank.dump()
        send_start(bank, "a", "lost")
        restore()
        state, error = send_start(bank, "a", "lost")
        assert (state, "which the database has lost" in error) == ("refused", True)
        assert (
            send_start(bank, "a", "kept") == send_start(bank, "a", "purged") == ["delivered", None]
        )


def test_a_purge_from_before_the_option_is_no_loss(new_bank, compare):
    """It has left no marker. The steps from that time are not watched either."""
    bank = new_bank("sqlite", "ignore")
    with bank.running() as node:
        send_start(bank, "a", "a")
        until(bank.ledger)
        bank.sql.purge(node, older_than="0s")
    bank.query("delete from raftoral_results")
    bank.sql._service._ignores_losses = False
    with bank.running():
        compare()
        assert send_start(bank, "a", "a") == ["delivered", None]
        assert (bank.decide("a").status, bank.warnings()) == ("completed", [])


@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mariadb"])
def test_a_new_row_does_not_get_the_receipt_of_a_lost_one(new_bank, kind, monkeypatch):
    """It has taken that row's id during the delivery. This needs no option."""
    bank, start = new_bank(kind, None), sending.start

    async def start_and_go_back(node, entry, *arguments):
        await start(node, entry, *arguments)
        if entry.run_id == "lost":
            with bank.engine.begin() as connection:
                connection.exec_driver_sql("delete from raftoral_outbox")
                bank.sql.start(connection, transfer, ["new"], id="new")
                connection.exec_driver_sql(f"update raftoral_outbox set id = {entry.id}")

    monkeypatch.setattr(sending, "start", start_and_go_back)
    with bank.running() as node:
        assert send_start(bank, "lost", "lost") == ["delivered", None]
        assert node.show("new").status == "running"


# ------------------------------------------------------------------ without the option
def test_with_ignore_nothing_is_recorded_or_looked_up(new_bank):
    """The table gets no marker either."""
    bank, statements = new_bank("sqlite", "ignore"), []
    sa.event.listen(bank.engine, "before_cursor_execute", lambda *call: statements.append(call[2]))
    with bank.running() as node:
        bank.debit("a")
        bank.decide("a")
        assert not [
            each for each in statements if "FROM raftoral_results" in each and "0 = 1" not in each
        ]
        events = map(history.decode, node.history("a").events)
        assert [each.outcome for each in events if isinstance(each, history.ActivityEnded)] == [
            "",
            "",
        ]
        bank.sql.purge(node, older_than="0s")
        assert bank.query("select 1 from raftoral_results") == []


def test_a_step_is_looked_for_only_in_its_own_table(tmp_path):
    """An activity may move to a new database. One that is restored under another name is still its own."""

    def bank_in(name):
        return Bank(f"sqlite:///{tmp_path}/{name}.db", tmp_path, poolclass=sa.NullPool)

    first = bank_in("first")
    with first.running():
        until(lambda: first.query("select 1 from raftoral_results"))  # The marker.
        with closing(sqlite3.connect(tmp_path / "first.db")) as source:
            source.execute("vacuum into ?", [f"{tmp_path}/restored.db"])
        first.debit("a")
        first.debit("b")
    with (moved := bank_in("moved")).running():
        assert moved.decide("a").status == "completed"
    with (restored := bank_in("restored")).running():
        assert restored.decide("b").park_code == "missing_rows"


@pytest.mark.parametrize(
    ("url", "options"), [("sqlite://", {}), ("sqlite:///db", {"poolclass": sa.StaticPool})]
)
def test_the_database_of_a_test_is_not_polled(url, options):
    """A poll would commit the test's own transaction, or meet its locks."""
    assert Transactions(sa.create_engine(url, **options))._service.watched is None


def test_another_value_is_refused():
    """The message has the two that exist."""
    with pytest.raises(UsageError, match='must be "park" or "ignore", not \'report\''):
        Transactions(sa.create_engine("sqlite://"), missing_rows="report")
