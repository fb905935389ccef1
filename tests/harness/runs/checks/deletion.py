"""Deletion: it takes one whole family that has ended or nothing, its id stays reserved, and its values are erased."""

from __future__ import annotations

import msgpack

from raftoral import RunConflict
from tests.harness.runs.record import is_within


def _family(views, run):
    return [view for view in views if is_within(view.id, run)]


def check_refusal(player, request, before, after):
    """A child or a family with a live run is refused, and any other family is not."""
    player.record.tally.judges()
    family = _family(before, request.run)
    live = {(view.id, view.generation) for view in family if not view.ended}
    live &= {(view.id, view.generation) for view in after} if request.do == "check_delete" else live
    if request.outcome == "ok" and not request.repeat and (live or "/" in request.run):
        player.report("accounting/a child or a live run is deleted", f"{request.run} {live}")
    is_unchanged = family == _family(after, request.run) and all(view.ended for view in family)
    if isinstance(request.value, RunConflict) and is_unchanged and not request.id:
        player.report("accounting/a family that has ended is not deleted", request.value)


def check_effect(player, request, before, after):
    """An acknowledged deletion leaves none of the family and counts it. No other run disappears."""
    player.record.tally.judges()
    run, record = request.run, player.record
    is_deletion = request.do == "delete" and not request.repeat
    gone = {view.id for view in before} - {view.id for view in after}
    allowed = {view.id for view in _family(before, run)} if is_deletion else set()
    if request.outcome == "ok" and is_deletion:
        if left := allowed - gone:
            player.report("accounting/a deleted run is still there", left)
        if request.value != len(allowed) and "retention" not in record.story:
            player.report("accounting/a deletion miscounts its runs", f"{request.value} {allowed}")
    lost = gone if request.outcome == "refused" else gone - allowed
    if lost and "retention" not in record.story:
        player.report("accounting/a deletion takes a run that it should not", f"{run} {lost}")


def check_reserved(player, request):
    """The start of a deleted run is not repeated."""
    player.record.tally.judges()
    if request.outcome == "ok":
        player.report("accounting/a deleted run starts again", request.run)


def check_erased(player, run):
    """After a compaction, no message to a deleted family is on a disk, unless a fork has copied it."""
    record, stored = player.record, player.stage.stored()
    was_down = record.outages and not record.in_order  # Such a node is not compacted.
    for request in record.requests:
        is_deleted = request.payload and is_within(request.run, run)
        if is_deleted and record.tally.judges(
            forked=record.accepted(None, "fork"), node_was_down=was_down
        ):
            packed = msgpack.packb(request.payload)
            # One stage has the bytes, and another their `repr`.
            if packed in stored or any(
                repr(packed)[2:-1].encode() + end in stored for end in (b"\\", b"'")
            ):
                player.report("errors/a deleted payload is still stored", request.payload)
