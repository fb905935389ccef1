"""An activity with `task=True` is also a workflow of one step."""

import re
import sys
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from threading import Event

import pytest

from raftoral import (
    BlockingNode,
    CallWorkflow,
    DefinitionRefused,
    InvalidInput,
    Queue,
    Registry,
    UnknownDefinition,
    UsageError,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.owner import task_ends
from raftoral.registry.accepted import identity_of
from raftoral.registry.apps import load_code
from raftoral.registry.definition import declared_errors, python_definition
from raftoral.replay.history import ActivityEnded, RunEnded, decode
from raftoral.runtime.execution.driver.driver import Driver
from raftoral.testing import run
from tests.harness.runs.virtual_stage import VirtualStage
from tests.runtime.remote.rig import in_virtual_time
from tests.runtime.virtual_node import virtual_node

mails = Queue("mails", concurrency=1)


class Bounced(Exception):
    """A declared error."""


@activity("mail.send", raises=(Bounced,), queue=mails, task=True)
async def send(mail: "Mail", *, key: str = "k") -> "Mail":
    """Name a class that is defined later."""
    if mail.to == "nobody":
        raise Bounced
    if mail.to == "bug":
        raise KeyError(key)
    return Mail(mail.to.upper() + key)


@dataclass
class Mail:
    """An argument and a result."""

    to: str


@activity("private")
def private() -> None:
    """Be no task."""


class Shop:
    """An object with a task."""

    prefix = "no. "

    @activity("shop.number", task=True)
    async def number(self, n: int) -> str:
        """Use the registered object."""
        return f"{self.prefix}{n}"


@durable
def parent():
    """Call a task as a child."""
    return (yield from CallWorkflow("child", send.task, Mail("kid"))).to


def registry():
    """Return the application."""
    return Registry(workflows=[parent], activities=[send, private, Shop().number])


@pytest.mark.long
@in_virtual_time
async def test_a_task_is_a_run_with_checked_types():
    """It starts by its attribute, by its name, as a child and as a method."""
    async with virtual_node(registry()) as node:
        assert await node.run(send.task, Mail("ann")) == Mail("ANNk")
        by_name = await node.start_run("mail.send", {"mail": {"to": "bo"}, "key": "!"})
        assert await by_name.result() == {"to": "BO!"}
        assert await node.run(parent) == "KIDk"
        assert await node.run(Shop.number.task, 7) == "no. 7"
        with pytest.raises(InvalidInput, match=r"input\.mail"):
            await node.start(send.task, 7)
        with pytest.raises(UnknownDefinition):
            await node.start("private")


@pytest.mark.long
@in_virtual_time
async def test_only_an_undeclared_error_needs_attention():
    """It holds the task, at the line of the activity."""
    async with virtual_node(registry()) as node:
        with pytest.raises(WorkflowFailed, match="Bounced"):
            await node.run(send.task, Mail("nobody"))
        await node.start(send.task, Mail("bug"), id="bug")
        view = await node.wait("bug", 30)
        causes = (await node.attention()).causes
        assert [(each.kind, each.examples) for each in causes] == [("held", ["bug"])]
        assert [each.line for each in view.standing] == [send.function.__code__.co_firstlineno]


@in_virtual_time
async def test_a_mistaken_start_names_the_cure():
    """None of them starts a run."""

    class Flows:
        @durable
        def method(self, x: int):
            yield from ()

    app = registry()
    app.add_workflow(Flows.method)
    async with virtual_node(app) as node:
        for start, cure in (
            (lambda: node.start(send, Mail("a")), r"needs a workflow; start `send\.task`"),
            (lambda: node.start(private), "declare it with `task=True`"),
            (lambda: node.start(send.task, Mail("a"), queue=mails), "`queue`, call `start_run`"),
            (lambda: node.start(send.task, mail=Mail("a"), delay="1h"), "option of `start_run`"),
            (lambda: node.start_run(send.task, [Mail("a")], queue=mails), "already waits in"),
            (lambda: node.start(Flows.method, 1), "cannot be a method"),
        ):
            with pytest.raises(UsageError, match=cure):
                await start()
        assert await node.list() == []
    with pytest.raises(AttributeError, match="task=True"):
        _ = private.task


@pytest.mark.parametrize(
    ("function", "task"),
    [(lambda *mails: 0, True), (lambda a, /: 0, True), (lambda cls: 0, True), (lambda: 0, "yes")],
)
def test_a_function_that_cannot_be_a_task_is_refused(function, task):
    """That happens at its declaration."""
    with pytest.raises(UsageError, match="task"):
        activity("a", task=task)(function)


@pytest.mark.long
def test_the_guides_workflow_keeps_what_its_task_declares(tmp_path):
    """Otherwise `attention` would list the expected failures of a task that has grown."""
    docs = Path(__file__).parents[2] / "docs"
    pages = (docs / "write/tasks.md").read_text() + (docs / "write/task-recipes.md").read_text()
    jobs, *others = re.findall(r"```python.*?\n(.*?)```", pages, re.DOTALL)
    (recipe,) = (each for each in others if "from jobs import Bounced" in each)
    (tmp_path / "grown_jobs.py").write_text(
        "from raftoral import Compute, Flow, durable\n"
        + jobs.replace("task=True, ", "")
        + recipe.replace("from jobs import Bounced", "")
    )
    task = task_in(tmp_path, jobs)
    grown = load_code(f"{tmp_path / 'grown_jobs.py'}:send_mail")[1].workflows["mail.send", 2]
    del sys.modules["grown_jobs"]
    declared = [[*declared_errors(python_definition(each))] for each in (task, grown)]
    assert declared == [["Bounced"]] * 2


def test_a_task_runs_in_a_test():
    """Its activity can be mocked."""
    assert run(send.task, Mail("a"), real=True).result == Mail("Ak")
    assert run(send.task, Mail("a"), mocks={send: Mail("b")}).result == Mail("b")


SOURCE = """
from dataclasses import dataclass, replace
from raftoral import activity

@dataclass
class Mail:
    to: str
    def __post_init__(self): assert self.to

@activity("mail.send", task=True)
def send(mail: Mail, copies: int = 1) -> str:
    return "sent"
"""
_numbers = count()


def task_in(folder, source):
    """Return the task in a file with that source."""
    path = folder / str(next(_numbers)) / "tasks_of_shop.py"
    path.parent.mkdir()
    path.write_text(source)
    try:
        return load_code(f"{path}:send")[1].workflows["mail.send", 1]
    finally:
        del sys.modules[path.stem]


def test_the_hash_of_a_task_is_permanent(tmp_path):
    """Never change these values: an upgrade would edit every task."""
    definition = python_definition(task_in(tmp_path, SOURCE))
    assert definition.source == (
        "def task(mail, copies):\n"
        "    return (yield from Compute(\"task\", 'mail.send', mail=mail, copies=copies))\n"
    )
    assert (
        definition.meaning_hash
        == "0a5bbf636feb5b4befc1c4ad296068fd41d10fb4852a4e25078efe92ead1c5da"
    )


@pytest.mark.parametrize(
    ("old", "new", "is_checked"),
    [
        ('"sent"', '"done"', False),
        ("to: str", "to: str; cc: str", True),
        ("assert self.to", "assert self.to > 'a'", True),
        ("= 1)", "= 1, cc: str = '')", True),
    ],
)
def test_the_release_check_follows_the_types_of_a_task(tmp_path, old, new, is_checked):
    """The body of the activity does not count."""
    before, after = (task_in(tmp_path, each) for each in (SOURCE, SOURCE.replace(old, new)))
    assert (identity_of(before) != identity_of(after)) == is_checked


@pytest.mark.long
def test_a_refused_release_advises_the_next_number_of_the_task():
    """A task has no option `version`. The advice works."""
    stage = VirtualStage()

    async def release(function, task):
        await stage.start(Registry(activities=[activity("mail", task=task)(function)]))
        await stage.node.start_run("mail", ["ann"], delay="1d")
        await stage.stop(crash=False)

    async def story():
        await release(lambda to: to, True)
        with pytest.raises(DefinitionRefused, match="write task=2"):
            await release(lambda to, cc="": to + cc, True)
        await release(lambda to, cc="": to + cc, 2)

    assert stage.run(story()) == []


@pytest.mark.long
def test_a_thread_keeps_its_permit_after_its_run_has_ended():
    """Otherwise more calls would run than the queue allows."""
    started, released = Event(), Event()

    @activity("hang", task=True, idempotent=True, queue=mails)
    def hang() -> None:
        started.set()
        released.wait(60)

    with BlockingNode(
        Registry(activities=[hang]), data=":memory:", listen="127.0.0.1:0", groups=1
    ) as node:
        first = node.start(hang.task, id="first")
        try:
            assert started.wait(30)
            node.terminate("first")
            with pytest.raises(WorkflowFailed):
                first.result()
            assert [each.running for each in node.queues()] == [1]
        finally:
            released.set()
        node.run(hang.task)


@activity("echo", idempotent=True, task=True)
async def echo(value):
    """Return anything."""
    return value


@activity("notify", task=True)
async def notify(value) -> None:
    """Return nothing."""


@pytest.mark.parametrize(
    ("task", "value", "settlements"),
    [(notify, None, 1), (echo, 7, 1), (echo, "größer", 1), (echo, None, 1), (echo, [7], 2)],
)
@in_virtual_time
async def test_a_simple_result_is_committed_with_the_end(task, value, settlements, monkeypatch):
    """The history is the one that a replay would have written."""
    ends, flush = [], Driver.flush

    def counting(driver):
        lasts = (decode(settle.events[-1]) for _, settle in driver._settlements)
        ends.extend(each for each in lasts if isinstance(each, ActivityEnded | RunEnded))
        flush(driver)

    monkeypatch.setattr(Driver, "flush", counting)
    async with virtual_node(Registry.of(task)) as node:
        assert await node.run(task.task, value, id="at-once") == value
        assert len(ends) == settlements
        monkeypatch.setattr(task_ends, "with_end", lambda _core, settle, _code: settle)
        await node.run(task.task, value, id="replayed")
        at_once, replayed = await node.history("at-once"), await node.history("replayed")
        assert at_once.events[1:] == replayed.events[1:]


@in_virtual_time
async def test_a_task_keeps_its_result_if_its_end_is_overtaken(monkeypatch):
    """The group refuses the settlement with both events. The activity is not called again."""
    calls, refused, with_end = [], [], task_ends.with_end

    @activity("once", task=True)
    async def once() -> int:
        calls.append(1)
        return 7

    def overtaken(core, settle, code):
        extended = with_end(core, settle, code)
        if extended is not settle and not refused:
            refused.append(extended)
            return replace(extended, base=extended.base + 1)
        return extended

    monkeypatch.setattr(task_ends, "with_end", overtaken)
    async with virtual_node(Registry.of(once)) as node:
        assert await node.run(once.task) == 7
    assert (len(calls), len(refused)) == (1, 1)
