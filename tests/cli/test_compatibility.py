"""What `deploy` says of live runs is what becomes of them: random programs, edited by chance, at any step."""

from __future__ import annotations

import os
import re
from collections import Counter
from contextlib import suppress
from random import Random
from typing import TYPE_CHECKING

import pytest

from raftoral.cli.runs.compatibility import Sample, replay_by_shape
from raftoral.errors import RaftoralError
from raftoral.ids import RunId
from raftoral.interface.views import HistoryView
from raftoral.lang.compile import Source, compile_source
from raftoral.registry.definition import rwf_definition
from raftoral.replay.history import encode
from raftoral.replay.interpreter import Replay
from raftoral.runtime.execution.replays.watchdog import StepTooLong, Watchdog
from raftoral.testing import World
from raftoral.testing.histories import begin_of
from tests.lang.pair_runs import compiled, history, mocks
from tests.lang.pairs import Pair

if TYPE_CHECKING:
    from raftoral.registry.definition import Definition

EDITS = int(os.environ.get("RAFTORAL_EDITS", "40"))


def live_runs(definition: Definition, events: list[bytes], chance: Random) -> list[HistoryView]:
    """Return runs that have come to several steps of one history."""
    places = sorted({chance.randrange(1, len(events) + 1) for _ in range(6)})
    return [
        HistoryView(
            f"r-{length}", "w", 1, definition.meaning_hash, 1, events[:length], [], "", "rwf",
            definition.source, definition.ir,
        )
        for length in places
    ]  # fmt: skip


AFTER_REPLAY = re.compile(r"^$|at once: |has attempted|has started, and")
"""The verdicts on a history that replays."""

NEW_LINES = ("checkpoint new1 = 1", "compute new2 = a.b(1)", "sleep 1s", 'log "new"')


def edited(text: str, chance: Random) -> Definition | None:
    """Return `w` with a line more, a line less or another number, if one of some tries compiles."""
    for _ in range(12):
        lines = text.splitlines()
        first = next(at for at, line in enumerate(lines) if line.startswith("workflow w "))
        at = chance.randrange(first + 1, len(lines))
        match chance.randrange(3):
            case 0:
                lines.insert(at, chance.choice(NEW_LINES))
            case 1:
                del lines[at]
            case _:
                lines[at] = re.sub(r"\d+", lambda _: str(chance.randrange(9)), lines[at], count=1)
        made = compile_source(Source("pair.rwf", "\n".join(lines)))
        if not made.has_errors:
            return next(rwf_definition(unit) for unit in made.units if unit.name == "w")
    return None


def goes_on(view: HistoryView, new: Definition, watchdog: Watchdog) -> bool:
    """Replay one run as a node does; return whether it could go on."""
    replay = Replay(RunId(view.run_id), begin_of(new), known=view.events)
    try:
        with watchdog:
            replay.feed_all(view.events)
    except RaftoralError, StepTooLong:
        return False
    finally:
        with suppress(BaseException):
            replay.close()
    return True


@pytest.mark.release
@pytest.mark.parametrize("edits", [10, EDITS])
def test_the_verdict_is_that_of_replaying_every_live_run(edits: int) -> None:
    """Runs are counted in the shape that they belong to, and each of them as it would go on alone."""
    watchdog, found, seed = Watchdog(1.0), Counter[bool](), 0
    watchdog.start()
    while found.total() < edits:
        seed += 1
        chance = Random(seed)
        text = Pair(lambda below, chance=chance: chance.randrange(below)).text
        units = compiled(text)
        world = World(definitions=[*map(rwf_definition, units)], mocks=mocks(timed=True))
        history(world)
        events = [encode(each, floats=True) for each in world.events()]
        old = next(rwf_definition(unit) for unit in units if unit.name == "w")
        for _ in range(4):
            if (new := edited(text, chance)) is None:
                continue
            live = live_runs(old, events, chance)
            able = {view.run_id for view in live if goes_on(view, new, watchdog)}
            results = replay_by_shape(map(Sample, live), new, other_undo=True)
            replayed = [each for each in results if AFTER_REPLAY.search("".join(each.divergence))]
            assert sum(shape.runs for shape in replayed) == len(able), seed
            assert {shape.example for shape in results if not shape.divergence} <= able, seed
            found[len(able) == len(live)] += 1
    watchdog.stop()
    assert min(found[True], found[False]) > 0, "edits of one kind show nothing"
