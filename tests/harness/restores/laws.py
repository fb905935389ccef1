"""The laws of a restore. Each limit that excuses another path is a row of "Limits of the outbox" in the reference.

`check_deadlines` is the law of a plain restart, and `check_older_database` that of a database that has gone back.
"""

import re
from collections import Counter
from datetime import datetime
from typing import NamedTuple


class Outcome(NamedTuple):
    """A site at rest."""

    origin: datetime
    runs: dict
    paid: dict
    books: list
    rows: list
    shipped: list

    def of(self, order):
        """Return the status, the result, the payments and the bookings of an order, with those of its children."""
        run, own = self.runs[order.id], (f"{order.id} ", f"{order.id}.")
        paid, books = ([key for key in sorted(keys) if key.startswith(own)] for keys in self[2:4])
        return run.status.replace("terminated", "cancelled"), run.result, paid, books


async def observe(site):
    """Return what the laws need."""
    books = [entry for (entry,) in site.query("select entry from books")]
    rows = site.query(
        "select id, run_id, name, state, error, created_at from raftoral_outbox order by id"
    )
    return Outcome(
        site.clock.origin, await site.runs(), dict(site.paid), books, rows, [*site.shipped]
    )


def check(story, lost, restarted, restored):
    """Compare a restored site with a restarted one, and return how many runs ended in each way."""
    stages = Counter(entry.rpartition(" ")[0] for entry in restored.books)
    assert max(stages.values(), default=1) == 1, f"SQL committed twice: {stages.most_common(1)}"
    assert len(restored.shipped) == len({*restored.shipped}), f"shipped twice: {restored.shipped}"
    for before, after in zip(lost.rows, restored.rows, strict=False):
        is_refused = (before.state, after.state) == ("delivered", "refused")
        assert not is_refused, f"an accepted row is refused: {after}"
    return Counter(f"runs: {_judge(story, each, restarted, restored)}" for each in story.orders)


def check_older_database(lost, named, before, after):
    """Exactly the runs with a ``lost`` booking are named, and none of them books or pays again."""
    damaged = {entry.split()[0] for entry in lost}
    assert {*map(_order_id, named)} == damaged, f"other runs are named: {named}, not {damaged}"
    for entry in {*after.books, *after.paid} - {*before.books, *before.paid}:
        assert entry.split()[0] not in damaged, f"a run has built on a lost commit: {entry}"
    for run in after.runs.values():
        assert run.status != "parked" or run.id in named, f"a whole run is parked: {run.reason}"
    return Counter(f"damaged runs: {after.runs[id].status}" for id in named)


def _order_id(run_id):
    """Return the id that a run or a child has in its payments and bookings."""
    return ".".join([run_id.partition("/")[0], *re.findall(r"/\d+/stage(\d+)", run_id)])


def check_deadlines(story, outcome):
    """A signal that was committed before a receive's deadline wins. Return how many timers ended in each way.

    Two stated limits can occur, and neither ends a receive: `cancel_after`, and a child's sleep against `stop`.
    """
    sent = {}
    for row in outcome.rows:
        if row.name == "go":
            hour = (row.created_at / 1000 - outcome.origin.timestamp()) // 3600
            sent.setdefault(_order_id(row.run_id), []).append(hour)
    return Counter(
        f"timers: {ending}"
        for order in story.orders
        for ending in _endings(outcome.paid, sent, order.id, order.stages, order.hour + order.delay)
    )


def _endings(paid, sent, id, stages, started):
    """Yield how each receive with a timer has ended. No stage started before the payment of the one before it."""
    unread = [*sent.get(id, ())]
    for number, stage in enumerate(stages):
        yield from _endings(paid, sent, f"{id}.{number}", stage.child, started)
        key = next((key for key in paid if key.startswith(f"{id} {number} ")), "")
        if not key:
            return
        deadline = stage.hours + (started if stage.kind == "timeout" else 0)
        has_timer, started = stage.kind in ("timeout", "deadline"), paid[key]
        if "signal" in key:
            unread.pop(0)
            if has_timer and started > deadline:
                yield "beaten by a signal after their deadline"
        elif has_timer and key.endswith("None"):
            is_in_time = unread and unread[0] < deadline
            assert not is_in_time, f"a timer beat a signal that was committed in time: {key}"
            yield "fired"


def _judge(story, order, restarted, restored):
    expected, found, run = restarted.of(order), restored.of(order), restored.runs[order.id]
    details = f"{order}\nrestarted: {expected}\nrestored:  {found} {run.reason}"
    signals = [word for key in found[3] if (word := key.split()[2]).startswith("signal")]
    assert len(signals) == len({*signals}), f"a signal took effect twice: {details}"
    if order.cancelled_at is not None:
        assert found == expected, f"a cancelled start ran: {details}"
    if run.overdue:
        hour = (run.ended_at / 1000 - restored.origin.timestamp()) / 3600
        is_early = story.restore < hour < story.restore + order.limit and hour > story.backup + 1
        assert not is_early, f"a time limit did not start again: {details}"
    if order.withdrawn_at is not None:
        assert found == ("parked", None, *expected[2:]), f"a timer beat committed SQL: {details}"
        return "parked, for a lost signal that bypassed the outbox"
    if found == expected:
        return "as after a restart"
    if restarted.runs[order.id].overdue or run.overdue:
        return "another path, as a time limit starts again"
    started = _running_hour(story, order.hour + order.delay)
    limit = next(_limits(story, restarted.paid, order.id, order.stages, started), None)
    has_later_signal = story.loss < story.restore and story.restore in order.signals
    assert has_later_signal or not story.loses_nothing, (
        f"another path, although nothing came after the backup: {details}"
    )
    assert limit, f"another path, within no limit: {details}"
    return f"another path, as {limit}"


def _running_hour(story, due):
    """Return the hour at which something happens that is ``due``."""
    hour = -int(-due // 1)
    return story.restore if story.loss < hour < story.restore else hour


def _limits(story, paid, id, stages, started):
    """Yield the limits that a run has met on its first path, which ``paid`` shows."""
    lost_hours = range(story.backup + story.is_copied_at_rest, story.loss + 1)
    for number, stage in enumerate(stages):
        key = next((key for key in paid if key.startswith(f"{id} {number} ")), "")
        if stage.kind in ("sleep", "timeout") and started in lost_hours:
            yield "a timer of the lost period starts again"
        is_late = "signal" in key and int(key.rpartition("signal")[2]) > stage.hours
        if stage.kind == "deadline" and is_late:
            yield "a late signal had beaten a timer at a busy run"
        if key.endswith("stop") and paid[key] in lost_hours:
            work = [hour for each, hour in paid.items() if each.startswith(f"{id}.{number}")]
            if any(hour in lost_hours for hour in (started, *work)):
                yield "a signal overtakes the work that it races"
        yield from _limits(story, paid, f"{id}.{number}", stage.child, started)
        if not key:
            return
        started = paid[key]
