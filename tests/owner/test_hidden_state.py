"""State that a snapshot cannot show to be unchanged counts as changed."""

import hashlib
import itertools
import logging
import weakref
from collections import Counter, OrderedDict
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Context, Decimal
from fractions import Fraction
from http import HTTPStatus
from pathlib import PurePosixPath
from random import Random
from types import SimpleNamespace
from uuid import UUID

import pytest

from raftoral import Money, Now, Parallel, Registry, RunRef, Update, WorkflowFailed, durable
from raftoral.owner import capacity
from raftoral.owner.snapshot import Change, Snapshot
from raftoral.replay.effects import AcceptedUpdate
from raftoral.testing import World


@dataclass
class Row:
    """An instance of a global class."""

    cells: list


class Chained(itertools.chain):
    """A Python class with native state."""


def local_class():
    """Return a new class."""

    class Tally:
        total = 0

    return Tally


def delegating():
    """Return a generator whose position is in none of its variables."""

    def numbers():
        yield from range(9)

    started = numbers()
    next(started)
    return started


@pytest.mark.parametrize(
    ("make", "change"),
    [
        (lambda: itertools.permutations("abc"), next),
        (lambda: itertools.repeat([]), lambda state: next(state).append(1)),
        (lambda: Chained("ab"), next),
        (lambda: enumerate(itertools.cycle("a")), next),
        (delegating, next),
        (hashlib.sha256, lambda state: state.update(b"a")),
        (Context, lambda state: setattr(state, "prec", 3)),
        (weakref.WeakSet, lambda state: state.add(Row)),
        (local_class, lambda state: setattr(state, "_last", 1)),
        (lambda: local_class()(), lambda state: setattr(type(state), "total", 1)),
        (lambda: AcceptedUpdate("p", "n", "i", Row([1])), lambda state: state.value.cells.pop()),
        (lambda: WorkflowFailed("Late"), lambda state: state.add_note("twice")),
        (lambda: Row([]), lambda state: setattr(state, "__class__", local_class())),
        (lambda: Row([]), lambda state: setattr(state, "__dict__", {})),
        (lambda: [0.0], lambda state: state.append(-state.pop())),
    ],
)
def test_no_change_is_missed(make, change):
    """Wherever the object keeps it."""
    state = make()
    snapshot = Snapshot(lambda: state, None)
    change(state)
    assert snapshot.differs()


def test_ordinary_values_are_shown_to_be_unchanged():
    """So no replay calls a handler that only reads them."""
    for state in (
        *(Row([Decimal(1)]), Counter("a"), OrderedDict(a=1).items(), SimpleNamespace(a=1)),
        *(datetime.fromtimestamp(0, UTC), UUID(int=1), Fraction(1), Money(Decimal(1), "EUR")),
        *(HTTPStatus(200), PurePosixPath("a"), logging.getLogger(), Random(1), iter([1])),
        *(RunRef("r"), AcceptedUpdate("p", "n", "i", [1])),
    ):
        assert not Snapshot(lambda state=state: state, None).differs(), state


def test_only_a_change_that_was_seen_is_reported():
    """Beside nodes of 0.5, a report refuses the update."""
    pairs, tally = itertools.permutations("abc"), local_class()
    snapshot = Snapshot(lambda: (pairs, tally), None)
    assert snapshot.revert() is None
    tally.total += 1
    assert snapshot.revert() == Change("tally", reverted=False)
    next(pairs)
    assert snapshot.revert() == Change("pairs", reverted=False)


@durable
def dealer():
    """Deal three cards. A refused player uses one up."""
    cards = delegating()

    def deal(is_welcome):
        card = next(cards)
        if not is_welcome:
            raise WorkflowFailed("Unwelcome")
        return card

    for _ in range(3):
        yield from Update("deal", bool, deal)
    return next(cards)


@pytest.mark.parametrize("crashes", [False, True])
def test_a_run_keeps_exactly_the_changes_in_its_history(crashes, monkeypatch):
    """The second refusal is omitted from it."""
    monkeypatch.setattr(capacity, "FAILURE_EVENTS_MAX", 1)
    world = World(Registry(workflows=[dealer]), real=True)
    run = world.start(dealer)
    for is_welcome in (True, False, False, True, True):
        world.update(run, "deal", is_welcome)
        world.run()
        if crashes:
            world.crash()
    assert world.result(run) == 5


def test_busy_branches_share_an_unreadable_state():
    """Each handler's call counts once."""

    @durable
    def table():
        cards = delegating()

        def player(name):
            for _ in range(2):
                yield from Update(name, int, lambda _: next(cards))
                yield from Now()

        yield from Parallel(None, Now(), player("a"), player("b"))
        return next(cards)

    world = World(Registry(workflows=[table]), real=True)
    run = world.start(table)
    ids = [world.update(run, name, 0) for name in "baab"]
    world.run()
    assert {world.result(run), *(world.answer(run, each) for each in ids)} == {1, 2, 3, 4, 5}
