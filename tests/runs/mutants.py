"""Bugs to plant, each with the law that must catch it. `make mutants` runs them."""

from __future__ import annotations

import time
from typing import NamedTuple

from raftoral.machines import children, mail, queues
from raftoral.replay.scheduler import Scheduler
from raftoral.runtime.base.sealing import Sealer
from raftoral.runtime.control.forking import ForkService
from raftoral.runtime.history import histories
from tests.runs import regressions
from tests.runs.generator import generate
from tests.runs.player import play
from tests.sim.mutants import Mutant, planted
from tests.sim.stack.mutants import OWNER_MUTANTS

HUNT_S = 300
"""The CPU time in which random stories must catch a bug."""


class Planted(NamedTuple):
    """A bug, and the start of the name of the law that catches it."""

    law: str
    mutant: Mutant


def _bug(law, name, owner, attribute, make):
    return Planted(law, Mutant(name, owner, attribute, make))


def _of_the_owner(law, name):
    (mutant,) = [each for each in OWNER_MUTANTS if each.name == name]
    return Planted(law, mutant)


def _returning(value):
    return lambda _right: lambda *_args, **_kwargs: value


def _forget_the_order(right):
    return lambda *mailbox: None if right(*mailbox) is None else 0


def _ignore_the_concurrency(right):
    return lambda reader, queue, now: right(reader, queue._replace(held=0), now)


def _keep_permits(right):
    def store(context, queue):
        before = queues.find(context.txn, queue.name)
        right(context, queue._replace(held=max(queue.held, before.held if before else 0)))

    return store


def _skip_to_the_newest(right):
    def page_from(state, run, generation, position):
        return right(state, run, run.generation, position if generation == run.generation else 0)

    return page_from


async def _unchanged(_self, value, *_more):
    return value


MUTANTS = (
    *(Planted("liveness/", hang()) for hang in regressions.REGRESSIONS),
    _bug("accounting/an unread", "hide unread signals", mail, "unread", _returning([])),
    _bug("accounting/a race", "ignore the order of arrival", mail, "arrival", _forget_the_order),
    _bug(
        "accounting/an update gets",
        "compare updates by id alone",
        mail,
        "_digests",
        _returning([b"same"]),
    ),
    _of_the_owner("accounting/a message is consumed", "take from two mailboxes at once"),
    _bug(
        "resources/a lease",
        "interrupt clean-up",
        Scheduler,
        "_defer_for_cleanup",
        _returning(False),
    ),
    _of_the_owner("resources/a booking is left", "cut off what may have worked"),
    _bug("resources/a child outlives", "close no child", children, "close_all", _returning(None)),
    _bug("resources/a permit", "keep permits", queues, "_store", _keep_permits),
    _bug(
        "limits/",
        "ignore the concurrency of a queue",
        queues,
        "_next_call",
        _ignore_the_concurrency,
    ),
    _bug(
        "agreement/follow",
        "follow only the newest generation",
        histories,
        "_page_from",
        _skip_to_the_newest,
    ),
    _bug(
        "advice/retry", "offer every retry", ForkService, "with_refusal", lambda _right: _unchanged
    ),
    _bug(
        "errors/a payload",
        "store events in plain text",
        Sealer,
        "seal_event",
        lambda _right: _unchanged,
    ),
)


def hunt(bug, first):
    """Return the first seed from ``first`` on whose story breaks the law only with the bug, or None."""
    deadline, seed = time.process_time() + HUNT_S, first
    while time.process_time() < deadline:
        story = generate(seed)
        with planted(bug.mutant):
            laws = {law for law in play(story).laws if law.startswith(bug.law)}
        if laws and (caught := laws - {*play(story).laws}):
            return seed, min(caught)
        seed += 1
    return None


def hunt_all(name, first, say):
    """Hunt the bugs whose names contain ``name``. Return whether all were caught."""
    bugs, caught = [bug for bug in MUTANTS if name in bug.mutant.name], 0
    for bug in bugs:
        started = time.process_time()
        found = hunt(bug, first)
        caught += found is not None
        how = "MISSED" if found is None else "seed {}, by {}".format(*found)
        say(f"{time.process_time() - started:6.1f} s  {bug.mutant.name}: {how}")
    say(f"{caught}/{len(bugs)} caught")
    return caught == len(bugs)
