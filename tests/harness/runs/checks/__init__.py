"""The laws, one module for each family. They name no bug: each compares the witnesses of a `Record`.

A module's `LAWS` are generators that get the final record and yield pairs of law and detail. Its ``check_``
functions get the player while the story is played, and report to it.
"""

from __future__ import annotations

from tests.harness.runs.checks import (
    accounting,
    agreement,
    coordination,
    errors,
    keys,
    limits,
    liveness,
    obedience,
    outcomes,
    resources,
    restarts,
    retries,
    streams,
    traces,
    work,
)

FAMILIES = ("liveness", "accounting", "resources", "limits", "agreement", "advice", "errors")


def check_view(player, view):
    """Check a state that `show` has returned."""
    liveness.check_parking(player, view)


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
        keys,
        work,
        obedience,
        outcomes,
        resources,
        limits,
        agreement,
        streams,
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
