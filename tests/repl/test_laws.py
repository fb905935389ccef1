"""What holds for every history, shown on programs by chance."""

from __future__ import annotations

import os
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import pytest

from raftoral.errors import RaftoralError
from raftoral.lang.compile import Source, compile_source
from raftoral.registry.definition import rwf_definition
from raftoral.registry.files import import_loader
from raftoral.replay.history import ChildEnded
from raftoral.replay.recorded_calls import Attempt, as_called
from raftoral.runtime.history.rhx import write_rhx
from raftoral.testing import World, run_trial
from raftoral_repl.commands import execute
from raftoral_repl.commands.table import COMMANDS
from raftoral_repl.forks.builder import ForkBuilder
from raftoral_repl.languages.base import VALUE_WIDTH
from raftoral_repl.opening import DEMO, Cluster, Sources
from raftoral_repl.recording import generate
from raftoral_repl.session import Session
from raftoral_repl.suggest import suggest
from tests.lang.pair_runs import compiled, history, mocks
from tests.lang.pairs import Pair

SEEDS = [
    pytest.param(seed, marks=[pytest.mark.long] * (seed > 2))
    for seed in range(int(os.environ.get("RAFTORAL_SEEDS", "12")))
]
ARGUMENTS = (
    "", "", "1", "3", "7", "99999", "n", "n +", "end", "cause", "+2s", ":12",
    "'1", "2s", "s(x: 1)", "a.b", "fork1", "²",
    "result = 2", "a.b returns 1", "fails Timeout", "4 result = 1", "5 fails Timeout", "a.b fails Timeout", "\0", '"',
    "x.rhx --redact n", "event:TimerFired", "2 5", "status", "approve(by='x')",
)  # fmt: skip


def opened(file: str) -> Session:
    """Return a session on a file."""
    session = Session(Sources(Cluster(""), "shop.py"))
    session.open(file)
    return session


def by_chance(seed: int) -> Session:
    """Return a session on the run of a random program; for the first seeds, on Python runs."""
    if seed < 2:
        return opened(("paid.rhx", "parked.rhx")[seed])
    units = compiled(Pair(Random(seed).randrange).text)
    world = World(definitions=[*map(rwf_definition, units)], mocks=mocks(timed=True))
    history(world)
    Path("w.rhx").write_bytes(write_rhx(world.exported()))
    return opened("w.rhx")


def events_of(history):
    """Return the events without what a fork drops: the calls for the release check, and the versions of children."""
    events = [
        each._replace(version=0) if isinstance(each, ChildEnded) else each
        for each in history.trace.events
    ]
    return [as_called(each, b"") if isinstance(each, Attempt) else each for each in events]


@pytest.mark.in_ci(2)
@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_an_expression_sees_the_variables_that_a_stop_shows(seed: int) -> None:
    """The second replay finds each statement of the first, wherever it begins to listen."""
    trace = by_chance(seed).trace
    assert not trace.problem
    code = trace.code
    for at, stop in [*enumerate(trace.stops)][1:80]:
        seen = trace.with_scope(
            at,
            lambda scope: {
                n: code.text(v, VALUE_WIDTH) for n, v in code.variables(scope.frame).items()
            },
        )
        assert seen == stop.variables, at


@pytest.mark.in_ci(3)
@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_a_fork_without_a_change_is_the_history(seed: int) -> None:
    """So all that differs in a fork follows from its change."""
    recorded = by_chance(seed).run.current
    for cut in range(1, len(recorded.times), 1 + len(recorded.times) // 8):
        with closing(ForkBuilder(recorded, cut)) as builder:
            fork = builder.finish("", "")
        assert events_of(fork)[: len(recorded.times)] == events_of(recorded), cut
        assert fork.times[: len(recorded.times)] == recorded.times


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_no_command_breaks_the_session_or_changes_the_record(seed: int) -> None:
    """Whatever is typed gets an answer or a typed error, and every fork replays."""
    session, chance = by_chance(seed), Random(seed)
    before, names = (
        [*session.trace.history],
        sorted(COMMANDS.keys() - {"quit", "open", "attach", "runs", "new", "reload"}),
    )
    for _ in range(400):
        name = chance.choice([*names, *["edit", "drop", "answer", "goto"] * 4])
        line = f"{name} {chance.choice(ARGUMENTS) * bool(COMMANDS[name].usage)}"
        suggest(session, line)
        with suppress(RaftoralError):
            list(execute(session, line))
        assert not session.trace.problem, line
    assert session.run.histories[0].trace.history == before


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize(
    "file", sorted(Path(DEMO).parent.glob("*.rwf")), ids=lambda path: path.stem
)
def test_the_runs_of_the_examples_can_be_kept_as_tests(file: Path) -> None:
    """Races, sagas, imports, children and enums are all written so that they compile and pass."""
    made = compile_source(Source(file.name, file.read_text()), import_loader(file))
    for trial in made.tests:
        Path("w.rhx").write_bytes(write_rhx(run_trial(trial, made).exported))
        text = generate.generate_test(opened("w.rhx").run.current, "again", file)
        again = compile_source(Source(file.name, file.read_text() + text), import_loader(file))
        assert run_trial(again.tests[-1], again).passed
