"""The law that the REPL predicts what a whole node does, or names the difference in a note.

A seed gives a program (`node_programs`) and the commands. Its second-lowest bit chooses the language. Each
command is typed into the REPL, and performed on a node in virtual time. Both must accept or refuse it, and then have
the same events, holds and attempts in flight.

The REPL starts with a draft, or opens the node's run through its views. Such a run may have been retried, forked or
migrated, and may have unread signals.

The child may be in the other language. In a story with *edits*, the REPL first gets other values than the node: the
input, a time, a random number, an id, an update and a signal. At some later command, `edit` corrects each.

    make fuzz LAYER=nodes MINUTES=10
"""

import asyncio
import logging
import re
import sys
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from random import Random
from unittest.mock import patch

from raftoral.advice import slips
from raftoral.errors import RaftoralError, WorkflowFailed
from raftoral.interface.operations.runs import Mailbox
from raftoral.registry.apps import load_app
from raftoral.replay import history as h
from raftoral.replay import pending_events
from raftoral.replay.activity.context import current
from raftoral.replay.keys import without_decision
from raftoral.replay.waits import ComputeWait
from raftoral.values import instant_of
from raftoral_repl.commands.forking import go_to_end
from raftoral_repl.forks.attempts import may_be_running
from raftoral_repl.hints import pending_steps
from raftoral_repl.opening import Cluster, Sources
from raftoral_repl.session import Session
from tests.harness.runs.failing_drafts import _facts
from tests.harness.runs.node_programs import ACTIVITIES, GRID_MS, REGISTRY, valid_program
from tests.repl.workbench import typed
from tests.runtime.virtual_node import virtual_node
from tests.seeds import main
from tests.virtual import VirtualLoop

WEIGHTS = {"answer": 6, "fails": 6, "resolve": 8, "cancel": 1, "signal": 2, "misspelt": 0.5, "advance": 1}  # fmt: skip
NAMED_ERRORS = ("Declined", "Broken", "Timeout", "Unavailable")
PYTHON_ERRORS = (
    "Declined('no')", "Expired('old')", "Expired", "Broken()", "Reset()", "HttpError(429)", "HttpError(503)",
    "HttpError(404)", "HttpDeclined(409)", "HttpDeclined(502)", "TimeoutError()", "ConnectionRefusedError",
    "WorkflowFailed('Declined')", "ExceptionGroup('all', [Reset()])",
)  # fmt: skip
OF_QUEUES = (h.AttemptClaimed, h.Paused, h.Resumed)
"""A node adds these events for queued work, even if that does not wait."""
WITH_VALUES = (h.Logged, h.ValueRecorded, h.UpdateAnswered, h.ChildEnded, h.RunEnded)
COMMANDS_MAX = 14
ASKING_SEEDS = range(1_007, 2**64, 7)
"""The stories with an approval and a topic."""
FAILURES_MAX = 3
"""The delays of so many retries end before the next command."""


class Node(Cluster):
    """A node in virtual time, whose activities wait for the law. The REPL reads it as a cluster."""

    def __init__(self, runner, calls, flying):
        super().__init__("virtual")
        self.run, self.calls, self.flying = runner.run, calls, flying

    def history(self, run, generation=None):
        """Return the history of a run."""
        return self.run(self.calls.history(run, generation=generation))

    def show(self, run):
        """Return the state of a run."""
        return self.run(self.calls.show(run))

    poll = show

    def definition(self, name, version):
        """Return a deployed version."""
        return self.run(self.calls.definition(name, version))

    def newest_version(self, name):
        """Return the version of the child."""
        return 1

    def shares(self, name):
        """Return the share of each version of a workflow."""
        views = self.run(self.calls.definitions())
        return {each.version: each.share for each in views if each.name == name}

    def mailbox(self, run):
        """Return the unread messages of a run, and its present time."""
        return self.run(self.calls._perform(Mailbox(run)))

    def sleep(self, millis):
        """Let time pass."""
        self.run(asyncio.sleep(millis / 1_000))

    def tree(self, run_id, route=()):
        """Yield the route, the view and the events of a run and of each descendant."""
        events = [*map(h.decode, self.history(run_id).events)]
        yield route, self.show(run_id), events
        for event in events:
            if isinstance(event, h.ChildRequested):
                yield from self.tree(event.id, (*route, event.path))


@contextmanager
def _node(registry):
    flying = {}

    async def attempt():
        context = current()
        key = context.run_id, context.path, context.attempt
        flying[key] = asyncio.get_running_loop().create_future()
        try:
            return await flying[key]
        finally:
            del flying[key]

    registry.activities["job.plain"].function.__globals__["attempt"] = attempt
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        starting = virtual_node(registry)
        calls = runner.run(starting.__aenter__())
        try:
            yield Node(runner, calls, flying)
        finally:
            runner.run(starting.__aexit__(None, None, None))


def _comparable(events, *, has_values=True):
    """Return the facts of some events, without their times and their order."""
    facts = []
    for event in events:
        if isinstance(event, h.RunAsked):  # The REPL records only the end of a subscription.
            continue
        if not has_values and isinstance(event, WITH_VALUES):
            facts.append((type(event).__name__, getattr(event, "path", "")))
        elif isinstance(event, h.UpdateAnswered):
            facts.append(event._replace(update_id=""))
        elif isinstance(event, h.AttemptFailed):
            facts.append(("failed", event.path, event.attempt, event.error[0], event.held))
        elif isinstance(event, h.TimerStarted | h.StepResolved | h.CallbackOpened | h.AskEnded):
            facts.append((type(event).__name__, event.path))
        elif isinstance(
            event, h.BranchesClosed
        ):  # Steps that are stopped together end in either order.
            facts.append(("closed", event.path, event.winner))
        elif not isinstance(event, OF_QUEUES):
            facts.append(_facts(0, event))
    return Counter(map(repr, facts))


def _attempt(route, path, number):
    """Return what identifies an attempt. One that asks for an outcome continues the numbers of another step."""
    return route, path, 0 if path.endswith("#outcome") else number


class Story:
    """The run ``id`` of a node, and once it is opened, a session with a draft or a fork of it."""

    def __init__(self, rng, node, names, *, is_python, is_mixed, has_edits):
        self.rng, self.node, self.names, self.is_python = rng, node, names, is_python
        self.is_mixed, self.has_edits = is_mixed, has_edits
        self.corrections = []
        """The edits that give the fork the node's values."""
        self.id, self.session, self.lines, self.said = "r", None, [], ""
        self.covered = Counter()

    def type(self, line):
        """Type a command at the end of the run."""
        if self.session.opened:
            go_to_end(self.session, self.session.run.root)
        self.said += f"{typed(self.session, line)}\n"

    def flying(self, tree):
        """Return the futures of the node's attempts in flight, by route, path and number."""
        found = {}
        for route, view, _ in tree:
            standing = {each.path: each for each in view.standing}
            for (run_id, path, attempt), future in self.node.flying.items():
                if (
                    run_id == view.id
                ):  # A saga that asks for an outcome calls the activity under its first path.
                    asking = standing.get(f"undo/{path}#outcome")
                    found[route, asking.path if asking else path, attempt] = future
        return found

    # -------------------------------------------------------------- commands
    def command(self):
        """Return a line to type, and a function that does the same on the node."""
        (kind,) = self.rng.choices([*WEIGHTS], [*WEIGHTS.values()])
        rng, calls, run = self.rng, self.node.calls, self.node.run
        tree = [*self.node.tree(self.id)]
        routes = {view.id: route for route, view, _ in tree}
        flying = self.flying(tree)
        held = [(v.id, each) for _, v, _ in tree for each in v.holds if not (each.ended or v.ended)]
        none = "None" if self.is_python else "none"
        if (asked := self.answer_of_a_person(tree[0][2])) is not None:
            return asked
        if kind in ("answer", "fails") and flying:
            route, path, attempt = key = rng.choice(sorted(flying))
            future, step = flying[key], "/".join((*route, path))
            if kind == "fails" and attempt <= FAILURES_MAX:
                is_python = self.is_python != (self.is_mixed and bool(route))
                text = rng.choice(PYTHON_ERRORS if is_python else NAMED_ERRORS)
                error = eval(text, self.names) if is_python else WorkflowFailed(text)
                return f"answer {step} fails {text}", lambda: future.set_exception(error)
            result = None if path.startswith("undo/") and not path.endswith("#outcome") else 7
            return f"answer {step} result = {result or none}", lambda: future.set_result(result)
        if kind == "resolve" and held:
            (run_id, hold), verdict = rng.choice(held), rng.choice(["again", "done", "fail"])
            result = 7 if verdict == "done" and hold.activity != "job.back" else None
            words = {"again": "again", "done": f"returns {result or none}", "fail": "fails"}
            line = f"resolve {'/'.join((*routes[run_id], hold.path))} {words[verdict]}"
            return line, lambda: run(calls.resolve(run_id, hold.path, verdict, result=result))
        if kind == "cancel" or (self.lines[-1:] == ["cancel"] and rng.random() < 0.3):
            return "cancel", lambda: run(calls.cancel(self.id))
        if kind in ("signal", "misspelt"):
            name, n = rng.choice([("og", 1), ("go", "one")]) if kind == "misspelt" else ("go", 1)
            payload = n if self.is_python else {"n": n}
            line = f"signal {name}({n!r})".replace("'", '"')
            return line, lambda: run(calls.signal(self.id, name, payload))
        return ("advance 1s", lambda: None) if kind == "advance" else self.command()

    def answer_of_a_person(self, events):
        """Return a command that decides the approval, even if it is over, or that publishes its rival; or None."""
        opened = [each for each in events if isinstance(each, h.CallbackOpened)]
        if not opened or self.rng.random() < 0.6:
            return None
        calls, run, value = (
            self.node.calls,
            self.node.run,
            self.rng.choice([len(self.lines) + 1] * 2 + ['"three"', None]),
        )
        self.covered["a decision" if value else "an event"] = 1
        if value is None:
            line, event = 'publish paid("k") with (2)', 2 if self.is_python else {"n": 2}
            return line, lambda: run(calls.publish("paid", "k", event))
        line = f"answer {without_decision(opened[-1].path)} result = {value}"
        return line, lambda: run(calls.decide(opened[-1].approval, eval(str(value))))

    def perform(self, line, action):
        """Do something on both sides, which must agree on whether it is accepted."""
        self.lines.append(line)
        is_repeated = line == "cancel" and self.node.show(self.id).cancel_requested
        refusals = []
        for side in (action, lambda: self.type(line)):
            try:
                side()
                refusals.append(None)
            except RaftoralError as error:
                refusals.append(error)
        if is_repeated:  # A node ignores it, and the REPL says so.
            self.covered["a repeated cancellation"] = 1
        elif bool(refusals[0]) != bool(refusals[1]):
            raise AssertionError(f"the refusals differ after {self.lines}: {refusals}")
        elif refusals[0]:
            self.covered["a refused command"] = 1

    def catch_up(self):
        """Advance the fork to a multiple of `GRID_MS` at which it rests, and the node by the same time."""
        since = due = self.clock
        while due < (clock := self.session.run.root.clock) or due == since:
            due = clock + GRID_MS - (clock - since) % GRID_MS
            if self.session.run.root.has_ended:
                break
            self.type(f"advance {due - clock}ms")
        self.node.sleep(due - since)
        self.clock = due

    # -------------------------------------------------------------- edits
    def send_first_messages(self):
        """Give the node's run the update and the signal that it starts with."""
        node = self.node
        node.run(node.calls.update("r", "put", 5 if self.is_python else {"n": 5}))
        node.run(node.calls.signal("r", "first", {"n": 6, "m": 8}))

    def give_other_values(self):
        """Continue a new draft with other values than the node has."""
        self.type("update put(50)")
        self.type("signal first(n: 60, m: 8)")
        self.corrections = ["edit input(k: k - 27)", "edit put(5)", "edit first(n: n // 10)"]
        for event in map(h.decode, self.node.history("r").events):
            if isinstance(event, h.ValueRecorded):
                value = instant_of(event.value).isoformat() if event.kind == "now" else event.value
                text = repr(value) if self.is_python else value
                self.corrections.append(f"edit {event.path} result = {text}")

    def edit_and_revert(self):
        """Change a value that is already correct, and plan to change it back."""
        day = "timedelta(days=1)" if self.is_python else "1d"
        key, change = self.rng.choice(
            [
                ("input", "input(k: k {} 1)"),
                ("first#0", "first(m: m {} 1)"),
                ("t", f"t result = old {{}} {day}"),
            ]
        )
        events = self.session.run.root.trace.events
        received = {e.path for e in events if isinstance(e, h.SignalReceived | h.ValueRecorded)}
        # An edit of the input would start a migrated run on its present version.
        if key in received or (key == "input" and "migrated" not in self.lines):
            self.edit(f"edit {change.format('+')}")
            self.corrections = [f"edit {change.format('-')}"]

    def edit(self, line):
        """Type an edit."""
        self.lines.append(line)
        self.type(line)
        self.covered[f"an edit of {re.match(r'edit ([a-z]+)', line)[1]}"] = 1

    def correct(self):
        """Give the fork the node's values, and its time again."""
        self.rng.shuffle(self.corrections)
        while self.corrections:
            self.edit(self.corrections.pop())
        top = self.session.run.root
        if top.clock < self.clock and not top.has_ended:
            self.type(f"advance {self.clock - top.clock}ms")

    # -------------------------------------------------------------- the comparison
    def difference(self):
        """Return how the fork differs from the node's run, or an empty string."""
        top = self.session.run.root
        forks, tree = dict(top.tree()), [*self.node.tree(self.id)]
        for route, view, events in tree:
            if route not in forks:
                if not view.ended:
                    return f"the fork lacks the child {route}"
                continue
            sides = events, forks[route].trace.events
            node, fork = (_comparable(each, has_values=not self.corrections) for each in sides)
            if node != fork:
                return f"in {route}\n  node: {[*node - fork][:3]}\n  fork: {[*fork - node][:3]}"
            if (view.status == "parked") != forks[route].is_parked:
                return f"the node's run {route} is {view.status}: {view.reason}"
        steps = [each for each in pending_steps(top) if isinstance(each.wait, ComputeWait)]
        node = (
            {_attempt(*each) for each in self.flying(tree)},
            {(r, e.path) for r, v, _ in tree for e in v.holds if not (e.ended or v.ended)},
        )
        fork = (
            {_attempt(r, w.path, w.attempt) for r, _, w in steps if may_be_running(w, top.clock)},
            {(r, w.path) for r, _, w in steps if w.is_held},
        )
        return "" if node == fork else f"attempts and holds\n  node: {node}\n  fork: {fork}"

    def noted_causes(self):
        """Yield each cause of a difference that the node shows, if the REPL has named it."""
        notes = [each for each in self.said.splitlines() if "node would" in each]
        full = {each.name for each in self.node.run(self.node.calls.queues()) if each.waiting}
        for _, view, _ in self.node.tree(self.id):
            is_stuck = (
                any(step.name == "job.narrow" for step in view.standing)
                or "job.narrow" in view.reason
            )
            if is_stuck and any("park the run: activity job.narrow" in each for each in notes):
                yield "a call that does not fit"
            queues = {*full, view.queue, *(step.queue for step in view.standing)} - {""}
            if any(name in each for name in queues for each in notes if "queue" in each):
                yield "a full queue"
            if view.events >= h.HISTORY_EVENTS_MAX and any("its limit" in each for each in notes):
                yield "the event at which a history is full"
            if any(f"of run {view.id} has had attempts" in each for each in notes):
                yield "attempts that left no event"
            if any(f"child {view.id} was closed" in each for each in notes):
                yield "a child that a retry revives"
            if f"only the result of the child {view.id} is used" in self.said:
                yield "a child that was retried or stopped"

    def agrees(self):
        """Return whether both sides agree. Fails if they do not, and no note says why."""
        if not (difference := self.difference()):
            return True
        cause = next(self.noted_causes(), None)
        assert cause, f"after {self.lines}, {difference}"
        self.covered[f"only a note for {cause}"] = 1
        return False

    # -------------------------------------------------------------- the start and the end
    def run_alone(self):
        """Let things happen to the node's run before the REPL opens it."""
        rng, node, calls = self.rng, self.node, self.node.calls
        past = rng.choice(["", "retried", "retried", "forked", "migrated"])
        for count in (rng.randrange(4), rng.randrange(3)):
            for _ in range(count):
                node.sleep(GRID_MS)
                line, action = self.command()
                with suppress(RaftoralError):
                    action()
                self.lines.append(line)
            node.sleep(GRID_MS)
            with suppress(RaftoralError):
                if past == "retried":
                    if not node.show("r").ended:
                        node.run(calls.cancel("r") if rng.random() < 0.3 else calls.terminate("r"))
                        node.sleep(GRID_MS)
                    node.run(calls.retry("r"))
                elif past == "forked":
                    node.run(calls.fork("r", rng.randint(1, node.show("r").events), new_id="f"))
                    node.run(calls.terminate("r"))
                    self.id = "f"
                elif past == "migrated":
                    node.run(calls.migrate("r", 2))
                self.lines.append(past)
                self.covered[f"a run that was {past or 'live'}"] = 1
            past = ""

    def cancel_too_late(self):
        """Type `cancel` at a stop after the run's last step. A node refuses that."""
        top = self.session.run.root
        last = max(n for n, e in enumerate(top.trace.events) if not isinstance(e, h.Yielded))
        stops = [at for at, stop in enumerate(top.trace.stops) if stop.position > last]
        self.session.switch(top, self.rng.choice(stops))
        self.covered["a cancellation after the last step"] = 1
        with suppress(RaftoralError):
            said = typed(self.session, "cancel")
            raise AssertionError(f"after {self.lines}, a late `cancel` was accepted: {said}")

    def play(self, file, app, rwf):
        """Open a draft or the node's run, and compare the two sides after each command."""
        node, self.session = self.node, Session(Sources(self.node, str(app), workflows=(str(rwf),)))
        node.run(node.calls.start_run("top", {"k": 3} if self.has_edits else {}, id="r", version=1))
        if self.has_edits:
            self.send_first_messages()
        if self.rng.random() < 0.5:
            self.covered["a draft"] = 1
            self.session.open(str(file))
            self.type("new top@1(30)" if self.has_edits else "new top@1()")
            if self.has_edits:
                self.give_other_values()
            self.clock = self.session.run.root.times[0]
        else:
            self.run_alone()
            if node.show(self.id).ended:
                return
            self.lines.append("open")
            self.type(f"open {self.id} on {file}")
            self.clock = node.mailbox(self.id).now
            self.type("advance 1ms")
        while True:
            self.catch_up()
            if not self.agrees():
                return
            is_last = node.show(self.id).ended or len(self.lines) >= COMMANDS_MAX
            if self.has_edits and (is_last or self.rng.random() < 0.3):
                if not self.corrections:
                    self.edit_and_revert()
                self.correct()
                if not self.agrees():
                    return
            if node.show(self.id).ended:
                self.covered["an ended run"] = 1
                if self.session.run.root.has_completed:
                    self.cancel_too_late()
                return
            if is_last:
                return
            self.perform(*self.command())


def check(seed, folder, *, is_plain=False):
    """Play the story of a seed, and return what it had. A plain one has one language and no edits."""
    rng, is_python = Random(seed), bool(seed & 2)
    is_mixed, has_edits = (not is_plain and rng.random() < 0.5 for _ in range(2))
    program = valid_program(
        rng, is_python=is_python, has_values=has_edits, asks=seed in ASKING_SEEDS
    )
    sources = ("", program.python) if is_python else (program.rwf, "")
    rwf_source, python_source = program.split(is_python=is_python) if is_mixed else sources
    app, rwf = folder / f"noded_{seed}.py", folder / f"noded_{seed}.rwf"
    app.write_text(ACTIVITIES + python_source + REGISTRY)
    rwf.write_text(rwf_source)
    with ExitStack() as stack:
        stack.enter_context(slips.capture())
        stack.callback(sys.modules.pop, app.stem, None)
        if rng.random() < 0.15 and not has_edits:
            limit = rng.randrange(8, 20)
            for module in (h, pending_events):
                stack.enter_context(patch.object(module, "HISTORY_EVENTS_MAX", limit))
        node = stack.enter_context(_node(load_app(str(app))))
        if rwf_source:
            node.run(node.calls.deploy(rwf_source))
        names = vars(sys.modules[app.stem])
        story = Story(rng, node, names, is_python=is_python, is_mixed=is_mixed, has_edits=has_edits)
        story.play(app if is_python else rwf, app, rwf)
        events = [event for *_, events in node.tree(story.id) for event in events]
    has_child = any(isinstance(each, h.ChildRequested) for each in events)
    features = {
        "Python": is_python,
        "a hold": any(getattr(each, "held", "") for each in events),
        "a child": has_child,
        "a Python child of `.rwf`": has_child and is_mixed and not is_python,
        "a `.rwf` child of Python": has_child and is_mixed and is_python,
        "a full history": any(isinstance(each, h.HistoryFull) for each in events),
    }
    return story.covered + Counter(name for name, is_present in features.items() if is_present)


if __name__ == "__main__":
    logging.disable(logging.ERROR)
    main(check)
