"""The law of rollbacks: each edit is released, undone and released again, under runs that have stopped at every step.

A run continues, and makes only calls that one of the two releases would make. Or it parks until its release returns.
All edits share one cluster, as separate workflows.
"""

import asyncio
import itertools
import re
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from raftoral import Registry, current_attempt
from raftoral.registry.apps import load_app
from raftoral.testing import Signal, run
from tests.runtime.definitions.editing import Hotel

APP = """
from dataclasses import dataclass, replace
from enum import Enum
from typing import Annotated

from msgspec import Meta

from raftoral import Checkpoint, Compute, Flow, ForEach, Log, ReceiveSignal, Registry, Saga
from raftoral import activity, run_version, durable
from tests.docs.rollbacks import attempt

class Plan(Enum):
    FREE = "free"

@dataclass
class Customer:
    name: str
    fax: str = ""
    plan: Plan = Plan.FREE
    seats: Annotated[int, Meta(le=9)] = 1

@activity
async def send(text: str) -> str:
    attempt(text)
    return text

@activity("keep")
async def keep(customer: Customer) -> Customer:
    attempt(*sorted(map(str, vars(customer).values())))
    return customer

def mail(step, text):
    return (yield from Compute(step, send, text).retry(2))

def enrol(customer):
    yield from Checkpoint("customer", customer)
    one = Compute("one", keep, customer).retry(99, first="100s", longest="100s")
    kept = yield from one.compensate(keep, customer)
    yield from ReceiveSignal("on", unattended=True)
    yield from Compute("two", keep, replace(customer, name=kept.name * 2))

@durable("trial", version=1, since=1)
def trial(customer: Customer) -> Flow[str]:
    yield from ReceiveSignal("on")
    yield from ForEach("checks", "xy", lambda text: mail("check", text), limit=2)
    sent = yield from mail("first", "a")
    yield from ReceiveSignal("on")
    yield from Saga(enrol(customer))
    sent += yield from mail("second", "b")
    yield from ReceiveSignal("go").timeout("14d")
    sent += yield from mail("last", "c")
    yield from ReceiveSignal("on")
    return sent

registry = Registry(workflows=[trial], activities=[send, keep])
"""
SIGNALS = ("on", "on", "on", "go", "on")
IN_ATTEMPT = "attempt"
"""The stop of the runs whose step ``one`` has failed an attempt. Any other stop is a number of signals."""

CONTINUE = "continue"
NEW_VERSION = "runs of the new version park"
NEW_VALUE = "runs that hold a new value park"
REASONS = {
    NEW_VERSION: "version 2",
    NEW_VALUE: r"(cannot be read: .*|lacks the stored field )`Customer\.",
}
"""For the texts in the column on rollbacks, the reason of the runs that park."""

calls, blocked = defaultdict(list), set()
_numbers = itertools.count()


def attempt(*arguments):
    """Record an attempt, and fail it if its run is blocked."""
    info = current_attempt()
    is_done = not (info.run_id in blocked and info.path == "one")
    calls[info.run_id].append((info.path, arguments, info.idempotency_key, is_done))
    if not is_done:
        raise ConnectionRefusedError


class Edit(NamedTuple):
    """Replacements, what a rollback does, and the input with which new runs use the change."""

    replacements: tuple
    rollback: str = CONTINUE
    uses: tuple = ()
    before: tuple = ()
    """The replacements that make the old release."""
    new_signal: str = "go"
    after_attempts: bool = False
    """Whether the check refuses the edit until the attempts of old runs have ended."""


class Run(NamedTuple):
    """A run of one edit's workflow, which started on the old or the new release."""

    edit: int
    is_new: bool
    stop: object

    @property
    def id(self):
        """The id of the run."""
        return f"{self.edit}-{'new' if self.is_new else 'old'}-{self.stop}"


class Law(Hotel):
    """Nodes that run all edits."""

    def app(self, number, *replacements):
        """Return the registry of one edit, with names of its own."""
        text = APP
        for old, new in (pair for each in replacements for pair in each.items()):
            assert old in text, old
            text = text.replace(old, new)
        path = self._folder / f"rollback_{next(_numbers)}.py"
        path.write_text(re.sub(r"\b(trial|send|post|keep)\b", rf"\g<1>{number}", text))
        return load_app(f"{path}:registry")

    async def play(self, edits, nodes):
        """Play old, new, old, new, and assert the law."""
        self.edits, self.unsent = edits, {}
        calls.clear()
        blocked.clear()
        self.apps = [
            (self.app(n, *each.before), self.app(n, *each.before, *each.replacements))
            for n, each in enumerate(edits)
        ]
        old, new = map(_merged, zip(*self.apps, strict=True))
        await self.add(*range(nodes), registry=old)
        await self.start_runs(is_new=False)
        for pod in range(nodes):
            assert not (refusal := await self.restart(new, pod)), refusal
            if pod == 0:
                await self.advance()
                assert not await self.parked()
        await self.start_runs(is_new=True)
        for pod in range(nodes):
            if pod == nodes - 1 > 0:  # One node still has the new release.
                await self.advance(only_new=True)
                assert not await self.parked()
                self.check_calls(only_new=True)
            assert not (refusal := await self.restart(old, pod)), refusal
        await self.check_rollback()
        for pod in range(nodes):
            assert not (refusal := await self.restart(new, pod)), refusal
        blocked.clear()
        for _ in SIGNALS:
            await self.advance()
        await asyncio.sleep(130)
        for each in self.unsent:
            view = await self.node().show(each.id)
            assert view.status == "completed", (each.id, view.reason, view.waiting_for)
        self.check_calls()

    def input_of(self, each):
        """Return the input of a run."""
        return {"name": "ann", "fax": "1", **dict(self.edits[each.edit].uses * each.is_new)}

    def signals_of(self, each):
        """Return all signals of a run."""
        own = self.edits[each.edit].new_signal if each.is_new else "go"
        return [own if name == "go" else name for name in SIGNALS]

    async def start_runs(self, *, is_new):
        """Start a run of each edit for each stop."""
        await asyncio.sleep(5)
        for number, stop in itertools.product(range(len(self.edits)), (*range(5), IN_ATTEMPT)):
            each = Run(number, is_new, stop)
            if stop == IN_ATTEMPT and (is_new or not self.edits[number].after_attempts):
                blocked.add(each.id)
            signals, sent = self.signals_of(each), 2 if stop == IN_ATTEMPT else stop
            await self.node().start(f"trial{number}", self.input_of(each), id=each.id)
            await self.send(each.id, *signals[:sent])
            self.unsent[each] = signals[sent:]
        await asyncio.sleep(2)

    async def advance(self, *, only_new=False, but=()):
        """Send each run its next signal."""
        for each, signals in self.unsent.items():
            if signals and each.id not in but and each.is_new >= only_new:
                await self.send(each.id, signals.pop(0))
        await asyncio.sleep(3)

    async def check_rollback(self):
        """Assert that the runs park which the table names, and that the others move only by their signals."""
        await asyncio.sleep(5)
        parked, done = set(), {}
        for each, signals in self.unsent.items():
            rollback, view = self.edits[each.edit].rollback, await self.node().show(each.id)
            parks = rollback != CONTINUE
            if not signals:
                assert view.status == "completed", each.id
            elif parks and each.is_new:
                assert view.status == "parked", each.id
                assert re.search(REASONS[rollback], view.reason, re.DOTALL), view.reason
                parked.add(each.id)
            else:
                assert view.status == "running", (each.id, view.reason)
                done[each] = view.events
        await self.advance(but=parked)
        for each, events in done.items():
            view = await self.node().show(each.id)
            assert view.status in ("running", "completed"), (each.id, view.reason)
            assert view.events > events or each.id in blocked, each.id

    def reference(self, each, release):
        """Return the calls of a run that only one release has executed; empty if that cannot."""
        registry, edit = self.apps[each.edit][release], self.edits[each.edit]
        if each.is_new and not release and edit.rollback in (NEW_VERSION, NEW_VALUE):
            return {}
        (first,) = self.apps[each.edit][0].declared_workflows()
        is_raised = edit.rollback == NEW_VERSION and each.is_new
        code = registry.workflows[first.name, first.version + is_raised]
        code = code.at(code.version)
        known, signals = {*calls}, [Signal(name, 1) for name in self.signals_of(each)]
        with ThreadPoolExecutor(1) as thread:  # Its activities need a loop of their own.
            options = {"registry": registry, "signals": signals, "real": True}
            thread.submit(run, code, self.input_of(each), **options).result()
        (tested,) = {*calls} - known
        return {path: arguments for path, arguments, *_ in calls.pop(tested)}

    def check_calls(self, *, only_new=False):
        """Assert that each step is done once, as by one of the releases, and that a key has one call."""
        references = {}
        for each in (each for each in self.unsent if each.is_new >= only_new):
            if each[:2] not in references:
                references[each[:2]] = [self.reference(each, release) for release in (0, 1)]
            old, new = references[each[:2]]
            done = sorted(path for path, *_, is_done in calls[each.id] if is_done)
            assert only_new or done == sorted(new), each.id
            for path, arguments, *_ in calls[each.id]:
                # While a node has a field, no run loses it.
                keeps = only_new and self.edits[each.edit].rollback == NEW_VALUE
                allowed = [new[path]] if keeps else [old.get(path), new[path]]
                assert arguments in allowed, (each.id, path)
            assert len({key for path, _, key, _ in calls[each.id] if path == "one"}) <= 1


def _merged(registries):
    return Registry(
        workflows=[code for each in registries for code in each.declared_workflows()],
        activities=[code for each in registries for code in each.activities.values()],
    )
