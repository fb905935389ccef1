"""Runs that the lost cluster started after its backup, and whose ids are used again."""

import asyncio
import re
from contextlib import contextmanager

import pytest

from raftoral import (
    Compute,
    Flow,
    ForEach,
    Node,
    Now,
    ReceiveSignal,
    Registry,
    RunRef,
    Update,
    Worker,
    activity,
    durable,
    remember,
)
from raftoral.transactions.lost_runs import LostRuns
from tests.advice.following import follow
from tests.frameworks.contract import follow_advice
from tests.frameworks.restores import approval, ended, entry, once, parked, saga, shop  # noqa: F401
from tests.restoring import restore_open
from tests.waiting import until, until_async

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("frameworks")]


@durable
def steps(names: str, called: str = "post") -> Flow[None]:
    """Take a step for each letter."""
    for name in names:
        yield from Compute(name, called, name)


@durable
def fan(names: str) -> Flow[None]:
    """Take a step for each letter, all at once."""
    yield from ForEach("each", [*names], lambda name: Compute("post", "post", name), by=str)


@durable
def till(is_stamped: bool = False) -> Flow[None]:
    """Post one signal."""
    text = yield from ReceiveSignal("pay", str)
    yield from Compute("post", "post", f"{text} {(yield from Now())}" if is_stamped else text)


@durable
def counter() -> Flow[None]:
    """Post one update."""
    text = yield from Update("pay", str)
    yield from Compute("post", "post", text)


@durable
def sender() -> Flow[None]:
    """Start another run by a signal."""
    yield from RunRef("a").signal("pay", "5", start=till)


@durable(retention="1ms", id_retention="1ms")
def brief() -> Flow[None]:
    """Post, and free the id at once."""
    yield from Compute("post", "post", "brief")


@pytest.fixture(name="app")
def _app(request):
    """Return a shop with the workflows above, a task, and two plain activities that post."""
    app = request.getfixturevalue("shop")
    post = app.sql.transactional(app._post)
    app.workflows += [steps, fan, till, counter, sender, brief, approval]
    app.activities = [
        activity("task", task=True)(post),
        activity("plain")(lambda text: post(text)),
        activity("parts")(lambda text: [remember(each, post, text + each) for each in "12"]),
    ]
    return app


@contextmanager
def after_losing(app, work, before=lambda _node: None, **options):
    """Yield a node that is restored from a backup between ``before`` and ``work``."""
    with app.node() as node:
        before(node)
        backup = app.backup(node)
        work(node)
    with app.node(backup, **options) as node:
        yield node


def reopen(node):
    """Reopen the cluster, and wait until no run is parked because it was closed."""
    node.reopen()
    until(lambda: all(run.park_code != "closed" for run in node.list()))


def finish_as_same_work(app, node):
    """Follow the advice of each parked run until the run ``a`` ends. Return how many times that took."""
    reasons = []

    def has_ended():
        for run in node.list(status="parked"):
            if "may repeat SQL" in run.reason and run.reason not in reasons:
                reasons.append(run.reason)
                follow_advice(app.query, run.reason)
                node.resume(run.id)
        return any(each.id == "a" and each.ended_at for each in node.list())

    until(has_ended)
    return len(reasons)


def pay(node, text="5", **options):
    """Send a signal with start, and return the run's status when it no longer runs."""
    node.signal("a", "pay", text, start=till, **options)
    until(lambda: node.show("a").status != "running")
    return node.show("a").status


STARTS = {
    "steps": (lambda node: node.start(steps, "abcdef", id="a"), 1),
    "children": (lambda node: node.start(saga, "5", id="a"), 2),
    "once": (lambda node: node.start(once, id="a"), 1),
    "task": (lambda node: node.start("task", "5", id="a"), 1),
    "plain": (lambda node: node.start(steps, "ab", "plain", id="a"), 1),
    "parts": (lambda node: node.start(steps, "ab", "parts", id="a"), 1),
    "signal": (pay, 1),
    "update": (lambda node: node.update("a", "pay", "5", start=counter), 1),
    "ask": (lambda node: node.run(sender, id="sender"), 1),
}
MESSAGES = ("signal", "update", "ask")


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("kind", STARTS)
def test_a_repeated_start_parks_until_it_is_given_its_rows(app, kind):
    """No SQL is repeated."""
    start, parks = STARTS[kind]
    options = {"closed": kind in MESSAGES}
    with after_losing(app, lambda node: (start(node), ended(node, "a")), **options) as node:
        before = app.entries()
        if kind == "update":
            node.reopen()  # Its response needs a step.
        start(node)
        reopen(node)
        assert (finish_as_same_work(app, node), app.entries()) == (parks, before)
        assert node.show("a").status == "completed"


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("kind", MESSAGES)
def test_a_message_that_equals_a_lost_one_parks_also_after_the_reopening(app, kind):
    """Its sender may have repeated it late."""
    start, _ = STARTS[kind]
    with after_losing(app, lambda node: (start(node), ended(node, "a"))) as node:
        start(node)
        assert "may repeat SQL" in parked(node, "a")
    assert app.entries() == ["5"]


@pytest.mark.parametrize("called", ["post", "parts"])
def test_a_run_continues_where_the_lost_one_stopped(app, called):
    """Its later steps have no rows."""
    with after_losing(app, lambda node: node.run(steps, "a", called, id="a")) as node:
        node.start(steps, "ab", called, id="a")
        finish_as_same_work(app, node)
    assert app.entries() == (["a", "b"] if called == "post" else ["a1", "a2", "b1", "b2"])


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("choice", ["delete", "terminate"])
def test_other_steps_park_too_until_a_person_decides(app, choice):
    """A resume alone decides nothing. The step is attempted at most once, and the search uses up no attempt."""
    with after_losing(app, lambda node: node.run(steps, "x", id="a")) as node:
        node.start(once, id="a")
        parked(node, "a")
        node.resume("a")
        first, last = re.search(r"from (\d+) to (\d+)", parked(node, "a")).groups()
        if choice == "delete":
            rows = f"run_id = 'a' and created_at between {first} and {last}"
            app.query(f"delete from raftoral_results where {rows}")
            node.resume("a")
        else:
            node.terminate("a")
        node.wait("a", 60)
    assert app.entries() == ["once"] * (choice == "delete") + ["x"]


def test_a_run_is_not_offered_the_result_of_a_compensated_step(app):
    """It would credit what has been refunded."""

    def decide(node, is_approved=False):
        node.start(approval, "step", id="a")
        node.signal("a", "start")
        node.signal("a", "approved", is_approved)

    with after_losing(app, lambda node: (decide(node), node.wait("a"))) as node:
        decide(node, True)
        follow_advice(app.query, parked(node, "a"))
        node.resume("a")
        assert "has committed step `undo/debit`" in parked(node, "a")
    assert app.entries() == ["-5", "undo"]


def test_a_run_that_is_given_its_rows_parks_on_another_path(app):
    """It has not reached one of them."""
    with after_losing(app, lambda node: node.run(steps, "ab", id="a")) as node:
        node.start(steps, "ac", id="a")
        follow_advice(app.query, parked(node, "a"))
        follow(node.show("a").reason, "transactions/lost_runs.py: resume", "a", node=node)
        until(lambda: "(step `c`) may repeat SQL" in node.show("a").reason)
    assert app.entries() == ["a", "b"]


def test_a_branch_without_a_row_continues_once_the_others_have_found_theirs(app):
    """That may take a second resume."""
    with after_losing(app, lambda node: node.run(fan, "bc", id="a")) as node:
        node.start(fan, "abc", id="a")
        finish_as_same_work(app, node)
    assert app.entries() == ["a", "b", "c"]


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("shop", ["postgres", "mariadb", "sqlite"], indirect=True)
@pytest.mark.usefixtures("shop")
def test_one_statement_gives_a_run_all_its_rows(app):
    """Its parallel steps take them together."""
    names = "abcdefghij"
    with after_losing(app, lambda node: node.run(fan, names, id="a")) as node:
        node.start(fan, names, id="a")
        follow_advice(app.query, parked(node, "a"))
        node.resume("a")
        assert node.wait("a", 60).status == "completed"
    assert app.entries() == [*names]


def test_new_signals_restart_a_run_without_parking(app):
    """Only the one that equals the lost signal parks it."""
    with after_losing(app, pay, before=lambda node: pay(node, "1")) as node:
        assert [pay(node, each) for each in "175"] == ["completed", "completed", "parked"]
    assert app.entries() == [*"1157"]


def test_a_repeated_signal_restarts_a_run_with_the_lost_result(app):
    """Once it is settled, an equal one is new work."""
    with after_losing(app, pay, before=lambda node: pay(node, "1")) as node:
        assert pay(node) == "parked"
        finish_as_same_work(app, node)
        assert pay(node) == "completed"
    assert app.entries() == [*"155"]


def test_a_signal_to_a_closed_cluster_parks_whatever_its_step_is_called_with(app):
    """It is taken as a repeated request."""
    with after_losing(app, lambda node: pay(node, input=[True]), closed=True) as node:
        pay(node, input=[True])
        reopen(node)
        assert "may repeat SQL" in parked(node, "a")
    assert len(app.entries()) == 1


def test_a_second_restore_keeps_the_lost_runs_of_the_first_and_adds_no_known_one(app):
    """The signal between the restores is in the second backup."""
    with after_losing(app, lambda node: node.run(entry, "x", id="lost")) as node:
        pay(node)
        backup = app.backup(node)
    with app.node(backup) as node:
        assert pay(node) == "completed"
        node.start(entry, "x", id="lost")
        assert "may repeat SQL" in parked(node, "lost")


def test_an_id_is_free_after_its_retention(app):
    """The lost cluster would have started another run too."""

    def post(node, count=1):
        node.start(brief, id="a")
        until(lambda: len(app.entries()) == count)

    with after_losing(app, post) as node:
        post(node, 2)
    assert app.entries() == ["brief"] * 2


def test_only_a_restored_cluster_searches_and_not_for_each_run(app, monkeypatch):
    """Each of the two groups has its own period."""
    search, searches = LostRuns.search, []
    monkeypatch.setattr(LostRuns, "search", lambda self: searches.append(1) or search(self))
    with after_losing(app, lambda node: node.run(entry, "x")) as node:
        assert not searches
        for _ in range(6):
            node.run(entry, "x")
    assert len(searches) in (1, 2)


def test_a_worker_finds_the_lost_run(app, tmp_path):
    """Its node knows no database."""
    with app.node() as lost:
        backup, data = app.backup(lost), tmp_path / "restored"
        lost.run(entry, "x", id="a")
    restore_open(backup, data)
    activities = Registry(activities=[activity("post")(app.sql.transactional(app._post))])
    node = Node(Registry(workflows=[entry]), data=data, listen="127.0.0.1:0", http="127.0.0.1:0")

    async def advice():
        return (await node.show("a")).reason.partition("may repeat SQL")[2]

    async def main():
        async with node, Worker(activities, node.url, token=await node.create_token("work")):
            await node.start(entry, "x", id="a")
            reason = await until_async(advice)
            follow_advice(app.query, reason)
            await node.resume("a")
            return (await node.wait("a", 60)).status

    assert (asyncio.run(main()), app.entries()) == ("completed", ["x"])
