"""The laws, one module for each family. They name no bug: each compares the witnesses of a `Record`.

A module's `LAWS` are generators that get the final record and yield pairs of law and detail. Its ``check_``
functions get the player while the story is played, and report to it. Both count their subjects in ``record.tally``.
"""

from __future__ import annotations

import pkgutil
from importlib import import_module

from tests.harness.runs.checks import (
    accounting,
    agreement,
    causes,
    coordination,
    doubt,
    errors,
    failure_table,
    fixes,
    holds,
    keys,
    labels,
    limits,
    liveness,
    moves,
    obedience,
    order,
    outcomes,
    resources,
    restarts,
    retries,
    stops,
    streams,
    times,
    traces,
    turns,
    work,
)
from tests.harness.runs.tally import law_name

FAMILIES = ("liveness", "accounting", "resources", "limits", "agreement", "advice", "errors")


def all_laws():
    """Return the names under which the laws are counted."""
    modules = [import_module(f"{__name__}.{each.name}") for each in pkgutil.iter_modules(__path__)]
    return [law for each in modules for name in vars(each) if (law := law_name(vars(each), name))]


def check_view(player, view):
    """Check a state that `show` has returned."""
    liveness.check_parking(player, view)
    fixes.check_cleanup(player, view)


def check_absence(player, run, error):
    """Check the error with which `show` reports a run as absent."""
    accounting.check_absence(player, run, error)


def check_record(player):
    """Check the laws that need only the final record."""
    for family in (
        liveness,
        accounting,
        coordination,
        restarts,
        retries,
        causes,
        keys,
        work,
        failure_table,
        fixes,
        holds,
        doubt,
        stops,
        obedience,
        order,
        outcomes,
        resources,
        limits,
        turns,
        agreement,
        labels,
        moves,
        streams,
        times,
        traces,
        errors,
    ):
        for law in family.LAWS:
            for name, detail in law(player.record):
                player.report(name, detail)


async def check_end(player):
    """Check all laws that apply after the calm."""
    check_record(player)
    errors.check_disk(player)
    agreement.check_lockstep(player)
    if all(view.ended for view in player.record.views.values()):
        await resources.check_permits(player)
        await agreement.check_canary(player)
        await agreement.check_replay(player)
