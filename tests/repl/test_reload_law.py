"""A reload agrees with `raftoral replay`, on the histories that a whole node records for random programs."""

import asyncio
import sys
from itertools import count
from pathlib import Path
from random import Random
from textwrap import indent

import pytest

from raftoral import Registry, activity
from raftoral.errors import UsageError
from raftoral.replay import history as h
from raftoral.runtime.history.rhx import with_below, write_rhx
from raftoral.testing import rwf
from raftoral.testing.histories import find_divergence
from raftoral_repl.drafts import Draft
from raftoral_repl.opening import Cluster, Sources
from raftoral_repl.session import Session
from tests.harness.runs.virtual_stage import VirtualStage
from tests.repl.workbench import opened, typed

LEAVES = {
    "step": ("compute {key} = kiln.fire({n})", 'yield from Compute("{key}", "kiln.fire", {n})'),
    "sleep": ("sleep {n}s", 'yield from Sleep("{n}s")'),
    "log": ('log "{n}"', 'yield from Log("{n}")'),
    "mark": ("checkpoint {key} = {n}", 'yield from Checkpoint("{key}", {n})'),
    "child": ("call {key} = pot({n})", 'yield from CallWorkflow("{key}", pot, {n})'),
}
MAY_LOSE = {"rwf": " best_effort", "py": ".best_effort()"}
"""Marks work in a race. That of these programs is harmless."""
FILES = {
    "rwf": """activity kiln.fire(n: int) -> int timeout 1m
workflow pot version 1 (n: int) -> int {{\n{}\n  return n\n}}
workflow batch version 1 (n: int) -> int {{\n{}\n  return n\n}}\n""",
    "py": """from raftoral import *
@durable
def pot(n: int) -> Flow[int]:\n{}\n  return n
@durable
def batch(n: int) -> Flow[int]:\n{}\n  return n\n""",
}


@activity("kiln.fire")
async def fire(n: int) -> int:
    """Take one of two durations, so that many steps end together."""
    await asyncio.sleep(n % 2)
    return n


class Program:
    """A parent and its child. A statement is a kind, a key, and a number or the blocks of its branches."""

    def __init__(self, seed, language):
        self.random, self.keys, self.language, self.blocks = Random(seed), count(), language, []
        leaves = ["step", "step", "sleep", "log", "mark"]
        self.bodies = self._block(leaves, 1), self._block([*leaves, "child", "child", "child"], 2)

    def _leaf(self, kinds):
        return [self.random.choice(kinds), f"k{next(self.keys)}", self.random.randint(1, 3)]

    def _block(self, kinds, depth):
        block = [self._leaf(kinds) for _ in range(self.random.randint(1, 2))]
        if depth:
            branches = [self._block(kinds, self.random.randrange(depth)) for _ in range(3)]
            group = [*self._leaf(["parallel", "race"])[:2], branches]
            block.insert(self.random.randint(0, len(block)), group)
        self.blocks.append(block)
        return block

    def edit(self):
        """Change, remove or insert one statement."""
        block, how = self.random.choice(self.blocks), self.random.randrange(3)
        at = self.random.randrange(len(block))
        if how == 0 and block[at][0] in LEAVES:
            block[at][2] += 1
        elif how == 1 and len(block) > 1:
            del block[at]
        else:
            block.insert(at, self._leaf(["step", "sleep", "log", "mark"]))

    def _text(self, block, *, races=False):
        lines = []
        for kind, key, rest in block:
            if kind in LEAVES:
                line = LEAVES[kind][self.language == "py"].format(key=key, n=rest)
                lines.append(line + MAY_LOSE[self.language] * (races and kind in ("step", "child")))
                continue
            texts = [self._text(each, races=races or kind == "race") for each in rest]
            if self.language == "py":
                lines += [f"def {key}_{n}():\n{text}" for n, text in enumerate(texts)]
                lines.append(f'yield from {kind.title()}("{key}", {key}_0(), {key}_1(), {key}_2())')
            else:
                arms = [f"branch b{n} {{\n{text}\n  give {n}\n}}" for n, text in enumerate(texts)]
                lines += [f"{kind} as {key} {{", *arms, "}"]
        return indent("\n".join(lines), "  ")

    def __str__(self):
        return FILES[self.language].format(*map(self._text, self.bodies))


def record(file, seconds):
    """Return the histories of a run and its children after some time on a node."""
    stage, views, modules = VirtualStage(), [], {}
    draft = Draft(file.name, modules)
    assert not draft.problem, draft.problem
    for name in modules:
        del sys.modules[name]

    async def main():
        workflows = draft.registry.workflows.values() if draft.registry else ()
        await stage.start(Registry(workflows=workflows, activities=[fire]))
        if not workflows:
            await stage.node.deploy(file.read_text())
        await stage.node.start("batch", 1, id="r")
        await asyncio.sleep(seconds)
        views.append(await stage.node.history("r"))
        for event in map(h.decode, views[0].events):
            if isinstance(event, h.ChildRequested):
                views.append(await stage.node.history(event.id))

    assert not stage.run(main())
    return views


def events_of(history):
    """Return the events of each run of a tree, without its start."""
    return {each.trace.run_id: [*each.trace.history[1:]] for _, each in history.tree()}


@pytest.mark.in_ci("0-rwf")
@pytest.mark.long
@pytest.mark.parametrize(("seed", "language"), [(n, each) for n in range(30) for each in FILES])
def test_a_reload_diverges_exactly_when_a_replay_does(seed, language):
    """It keeps the events before a difference, and its fork replays. A comment or an ended child creates no fork."""
    file = Path(f"pottery{seed}.{language}")
    file.write_text(original := str(Program(seed, language)))
    views = record(file, 2.5 if seed % 3 == 2 else 40)
    Path("r.rhx").write_bytes(write_rhx(with_below(views[0], views[1:])))
    recorded = {each.run_id: [*each.events[1:]] for each in views}
    session = Session(Sources(Cluster("")))
    for edit in range(5):
        file.write_text(original)
        session.open("r.rhx", file.name)
        program = Program(seed, language)
        if edit:
            program.random.seed(seed * 5 + edit)
            program.edit()
        file.write_text(f"{program}# saved\n")
        output = typed(session, "reload")
        assert "reloaded: " in output, output
        code = {name: session.draft.registry or rwf(file, name) for name in ("batch", "pot")}
        deciding = [
            each for each in views if each is views[0] or not h.is_kind(each.events[-1], h.RunEnded)
        ]
        found = [find_divergence(each, code[each.name]) for each in deciding]
        assert ("diverges at" in output) == any(found), (output, found)
        assert not any(each.trace.problem for _, each in session.run.root.tree())
        assert events_of(session.run.histories[0]) == recorded
        assert edit or len(session.run.histories) == 1
        new = events_of(session.run.root)
        if not any(found):
            assert {run: new[run][: len(each)] for run, each in recorded.items()} == recorded
        elif not any(found[1:]):
            kept = int(output.split("diverges at event ")[1].split(",")[0]) - 1
            assert new["r"][:kept] == recorded["r"][:kept]


RACE = """activity kiln.fire(n: int) -> int timeout 1m
workflow pot version 1 () -> int { sleep 5s return 5 }
workflow batch version 1 () -> int {
  race as first {
    branch slow { call made = pot() best_effort give made }
    branch quick { compute fired = kiln.fire(1) best_effort give fired }
  }
  return first
}
test "a race" for batch { mock kiln.fire returns 1 }
"""


@pytest.mark.long
def test_a_child_is_not_closed_if_the_edited_parent_still_awaits_it():
    """In a test's run, the recorded cancellation has the same time as the difference."""
    Path("race.rwf").write_text(RACE)
    session = opened("race.rwf")
    Path("race.rwf").write_text(RACE.replace("give fired", "sleep 1m give fired"))
    assert "diverges" in typed(session, "reload")
    assert session.run.root.trace.events[-1][:2] == ("completed", 5)


@pytest.mark.long
def test_a_result_of_another_type_is_the_first_difference():
    """Its step waits for a new result."""
    Path("race.rwf").write_text(RACE)
    session = opened("race.rwf")
    edited = RACE.replace("int timeout", "string timeout").replace("give fired", "give len(fired)")
    Path("race.rwf").write_text(edited.replace("returns 1", 'returns "a"'))
    session.run.test = None  # Like a recorded run, which does not follow the edit of the mock.
    assert "which was ActivityEnded" in typed(session, "reload")
    assert not session.run.root.is_parked


PRICED = """record Quote { cents: int, fee: int = 3 }
activity quote(n: int) -> Quote idempotent
workflow price version 1 (n: int, tip: int = 1) -> int {
  compute offer = quote(n)
  return offer.cents + offer.fee + tip
}
test "adds" for price { given (n: 2) mock quote returns Quote(cents: 10) }
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("old", "new", "result"),
    [
        ("tip: int = 1", "tip: int = 2", 15),
        ("fee: int = 3", "fee: int = 5", 16),
        ("cents: 10", "cents: 20", 24),
    ],
)
def test_forks_and_marks_outlast_another_run_of_the_test(old, new, result):
    """A default is part of the test's input or of its mock. The earlier run becomes a fork."""

    def result_of(command):
        typed(session, command)
        return session.run.root.trace.events[-1].value

    Path("price.rwf").write_text(PRICED)
    session = opened("price.rwf")
    name = session.run.root.name
    typed(session, "mark here")
    assert result_of("edit offer result = Quote(cents: 100)") == 104
    typed(session, f"fork {name}")
    Path("price.rwf").write_text(PRICED.replace(old, new))
    assert result_of("reload") == result
    assert all(each in typed(session, "forks") for each in ("fork1", "fork2"))
    assert (result_of("fork fork1"), result_of("fork fork2")) == (104, 14)
    assert (result_of(f"fork {name}"), result_of("goto 'here")) == (result, 14)
    assert (result_of("edit offer result = Quote(cents: 0)"), session.run.root.name) == (4, "fork3")
    typed(session, "fork fork1")
    typed(session, "reload")
    assert (session.run.root.name, session.run.root.trace.problem) == ("fork1", [])


SHIPPED = """activity label() -> string idempotent
workflow ship version 1 () -> string {
  compute text = label()
  return text
}
workflow order version 1 () -> string {
  call parcel = ship()
  return parcel
}
test "ships" for order { mock ship returns "mocked" }
"""


@pytest.mark.long
def test_the_earlier_run_of_a_test_gets_no_child_of_the_new_one():
    """Its child was mocked."""
    Path("order.rwf").write_text(SHIPPED)
    session = opened("order.rwf")
    typed(session, "mark here")
    Path("order.rwf").write_text(SHIPPED.replace('ship returns "mocked"', 'label returns "real"'))
    for command in ("reload", "fork fork1"):
        typed(session, command)
    (path,) = session.run.root.trace.child_stops
    with pytest.raises(UsageError, match="it is mocked"):
        session.child((), path)
