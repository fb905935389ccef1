"""What an executor looks at next."""

from __future__ import annotations

from random import Random

from raftoral.ids import RunId
from raftoral.runtime.execution.driver.agenda import PASSES_MAX, Agenda


def opened(probes=None, now=lambda: 100):
    """Return an open agenda. ``probes`` has the runs that seem idle."""
    agenda = Agenda(now, lambda run_id: (probes or {}).get(run_id, (0, True)))
    agenda.is_open = True
    return agenda


def test_the_backlog_is_ordered_by_urgency():
    """Due runs, then work, then runs that only seem idle, then the idle ones by their times."""
    clock = [100]
    probes = {"seems": (900, False), "seems due": (70, False), "marked": (300, True)}
    agenda = opened(probes, lambda: clock[0])
    for run_id, until in {"late": 800, "due": 50, "soon": 200, "woken": 700}.items():
        agenda.add_idle(run_id, until)
    agenda.add("woken")
    agenda.is_open = False
    agenda.add_backlog(["late", "seems", "marked", "work", "more work", "seems due"])
    assert [*iter(agenda.next, None)] == ["woken"]
    agenda.is_open = True
    assert [agenda.next() for _ in range(3)] == ["due", "seems due", "work"]
    clock[0] = 200
    assert [agenda.next() for _ in range(2)] == ["soon", "more work"]
    assert not agenda.has_only_idle_runs()
    assert agenda.next() == "seems"
    assert agenda.has_only_idle_runs()
    assert [*iter(agenda.next, None)] == ["marked", "late"]
    assert not agenda


def test_events_and_backlog_take_turns_and_nothing_is_lost() -> None:
    """Each run comes once for all that was noted of it, and neither queue waits for the other."""
    chance = Random(1)
    agenda = opened()
    agenda.add_backlog(RunId(f"b{number}") for number in range(50))
    waiting = {RunId(f"b{number}") for number in range(50)}
    order: list[RunId] = []
    for number in range(100):
        agenda.add(RunId(f"e{number // 2}"))
        waiting.add(RunId(f"e{number // 2}"))
        if chance.random() < 0.7:
            order.append(agenda.next())
            waiting.remove(order[-1])
    while agenda:
        order.append(agenda.next())
        waiting.discard(order[-1])
    assert not waiting
    assert [each for each in order if each[0] == "b"] == [f"b{number}" for number in range(50)]
    kinds = "".join(each[0] for each in order)
    assert "bbbb" not in kinds[:80]
    assert "eeee" not in kinds[:80]


def test_a_cleared_agenda_is_empty() -> None:
    """A node that begins anew forgets what it wanted to look at."""
    agenda = opened()
    agenda.add(RunId("a"))
    agenda.add_backlog([RunId("b")])
    agenda.clear()
    assert not agenda


def test_a_burst_does_not_overfill_the_cache():
    """Each run needs three turns, and stays cached until the last. They still start in their order."""
    cached, started, most = {}, [], 0
    agenda = Agenda(lambda: 0, lambda _: (0, True), cached, lambda: len(cached) > 10)
    for number in range(1000):
        agenda.add(number)
    for run_id in iter(agenda.next, None):
        if run_id not in cached:
            started.append(run_id)
        cached[run_id] = cached.get(run_id, 0) + 1
        most = max(most, len(cached))
        if cached[run_id] < 3:
            agenda.add(run_id)
        else:
            del cached[run_id]
    assert (started, cached, bool(agenda)) == ([*range(1000)], {}, False)
    assert most <= 12


def test_busy_cached_runs_do_not_starve_the_others():
    """A run that waits for room is passed only a few times."""
    agenda = Agenda(lambda: 0, lambda _: (0, True), {"busy"}, lambda: True)
    agenda.add("new")
    taken = []
    for _ in range(PASSES_MAX + 1):
        agenda.add("busy")
        taken.append(agenda.next())
    assert taken == ["busy"] * PASSES_MAX + ["new"]
