"""Builds the views of approvals, and the cursors by which the inbox is paged.

An *approval* is a step that waits for a person's decision, and its *request* is what that person is shown, such as an
expense report. The *inbox* lists the open approvals of all runs, oldest first (`raftoral.runtime.control.approvals`). A
cursor is ``SINCE:ID``, the time and the id of a page's last approval.

A view is built in two stages. A member of the run's Raft group fills it with the stored values, which may be encrypted.
The node that serves the caller then makes those `readable`, with its own keys.
"""

from __future__ import annotations

import sys
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

from raftoral.codec import pack, strip_tags, unpack_trusted
from raftoral.errors import CodecFailed, InvalidInput
from raftoral.interface.views import ApprovalView
from raftoral.machines.records import approvals, runs
from raftoral.replay import history
from raftoral.runtime.base.sealing import mask_value

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.ids import RunId
    from raftoral.kv import Reader
    from raftoral.runtime.base.encryption import Encryption
    from raftoral.values import Value


def view_of(run_id: RunId, record: approvals.Record, request: Value) -> ApprovalView:
    """Return the view of a stored approval. ``request`` goes into it unchanged, so it may still be encrypted."""
    # `tag` identifies the approval within its run.
    approval_id = approvals.id_of(run_id, record.tag)
    return ApprovalView(
        id=approval_id,
        run=run_id,
        workflow=record.workflow,
        name=record.name,
        path=record.step,
        request=request,
        since=record.since,
        due=record.due,
        cursor=f"{record.since}:{approval_id}",
    )


def outcome_of(reader: Reader, run_id: RunId, record: approvals.Record) -> ApprovalView:
    """Return the view of an approval that has ended, with its decision as it is stored."""
    view = replace(view_of(run_id, record, request=None), state=record.state, by=record.by)
    if record.state != approvals.DECIDED:
        return view
    # The record lacks the decision, so read it from the history that had the approval (a run's histories are numbered
    # by `generation`). An approval waits on a *callback*, a step that is completed from outside the run. The decision
    # is the value of the event that has ended that step.
    for data in reversed(runs.history(reader, run_id, generation=record.generation)):
        if history.is_kind(data, history.CallbackEnded):
            event = history.decode(data)
            if isinstance(event, history.CallbackEnded) and event.path == record.path and event.ok:
                return replace(view, has_decision=True, decision=event.value)
    return view


def of_run(reader: Reader, run_id: RunId) -> list[ApprovalView]:
    """Return the open approvals of a run, with their requests as they are stored."""
    return [
        # `request_of` returns the request and its size.
        view_of(run_id, each, approvals.request_of(reader, run_id, each.tag)[0])
        for each in approvals.open_of(reader, run_id)
    ]


def age(view: ApprovalView) -> tuple[int, bytes]:
    """Return the key by which a group's index orders an approval."""
    return view.since, view.id.encode()


def parse_cursor(cursor: str) -> tuple[int, str]:
    """Return the time and the id in an `ApprovalView.cursor`. Raises `InvalidInput`."""
    since, _, approval_id = cursor.partition(":")
    # The time must fit in 64 bits, as any number of up to 18 digits does. An approval's id is RUN:TAG, so it has a
    # colon of its own.
    is_time = since.isascii() and since.isdecimal() and len(since) < 19
    if not (is_time and ":" in approval_id):
        raise InvalidInput(f"`after` takes the `cursor` of an approval, not {cursor!r:.80}")
    return int(since), approval_id


def as_data(request: Value) -> Value:
    """Return a stored request as plain data, without the tags that name its Python classes.

    It may contain a callback's token, with which anyone could complete that callback. The token's secret is removed.
    """
    return unpack_trusted(
        history.without_secrets(strip_tags(pack(request, floats=True, bytes_max=sys.maxsize)))
    )


async def readable_value(stored: Value, encryption: Encryption) -> Value:
    """Return a stored value as plain data. One that this node cannot decrypt is shown as "encrypted"."""
    try:
        return as_data(await encryption.open(stored))
    except CodecFailed:
        return cast("Value", mask_value(stored))


async def readable(views: Iterable[ApprovalView], encryption: Encryption) -> list[ApprovalView]:
    """Return views whose requests and decisions are plain data."""
    shown = []
    for each in views:
        # A view has only one of the two: an open approval has its request, and a decided one its decision.
        name = "decision" if each.has_decision else "request"
        plain: Any = await readable_value(getattr(each, name), encryption)
        shown.append(replace(each, **{name: plain}))
    return shown
