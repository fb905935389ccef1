"""Refuses the calls that take effect at once, although they stand in a transaction that may roll back.

    with transaction.atomic():
        order = Order.objects.create(...)
        node.start(checkout, order.pk)

The run may look for the order before the commit, and it goes on after a rollback. So this start raises `UsageError`,
which names `start_in_transaction`. That writes the start to the *outbox*, a table in the same transaction.
"""

from __future__ import annotations

import inspect
import sys
import traceback
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from django.db import DEFAULT_DB_ALIAS, connections

from raftoral.advice import slips
from raftoral.django import writes
from raftoral.errors import UsageError
from raftoral.replay.slips.reporting import refuse_at

if TYPE_CHECKING:
    from collections.abc import Coroutine

_OUTBOX_FORMS: Final = {
    "start": "start_in_transaction",
    "start_run": "start_in_transaction",
    "start_many": "start_in_transaction",
    "signal": "signal_in_transaction",
    "publish": "publish_in_transaction",
}
"""The methods of the node that have a counterpart which writes to the outbox, with its name."""

_CHANGING_A_RUN: Final = frozenset(
    {
        "start", "start_run", "run", "signal", "update", "complete_callback", "fail_callback", "cancel", "terminate",
        "skip", "resolve", "pause", "resume", "retry", "fork", "migrate", "delete", "trigger_schedule",
        "backfill_schedule", "put_schedule", "drop_schedule", "pause_schedule", "resume_schedule", "decide",
        "publish", "start_many",
    }
)  # fmt: skip
"""The methods of nodes and handles whose effect a rollback cannot take back."""

is_checked: ContextVar[bool] = ContextVar("is_checked", default=False)
"""Turns the check off while `start_on_commit` calls the node. A transaction on another database may still be open."""

# From now on, note which transactions have written, for `writes.has_written`.
writes.watch()


def check_work(work: Coroutine[Any, Any, Any]) -> None:
    """Like `check_call`, given the coroutine of a call of any blocking node or client, before it has started."""
    if (method := getattr(work, "__name__", "")) in _CHANGING_A_RUN and _changes_a_run(work):
        check_call(method)


def _changes_a_run(work: Coroutine[Any, Any, Any]) -> bool:
    """Return False for a dry run, and for the start of the node itself."""
    arguments = inspect.getcoroutinelocals(work)
    # `node.start()` has `workflow=None`.
    return not arguments.get("dry_run") and arguments.get("workflow", "") is not None


def check_call(method: str) -> None:
    """Raise `UsageError` if a method of the node that changes a run is called inside a transaction.

    A method that has no counterpart for the outbox is allowed until the transaction has written. With
    ``ATOMIC_REQUESTS`` every view is in a transaction, and one may only want the call's result.
    """
    if is_checked.get():
        return
    form = _OUTBOX_FORMS.get(method)
    opened = [each for each in _open_connections() if form or writes.has_written(each)]
    if opened and (committed := _committed_connection()) is not None:
        # The caller is an `on_commit` hook, as the error advises. With ATOMIC_REQUESTS on two databases, the first
        # commits and calls its hooks while the second's transaction is still open. The user cannot avoid that, so only
        # the hook's own database counts.
        opened = [each for each in opened if each is committed]
    if not opened:
        return
    alias = opened[0].alias
    using = "" if alias == DEFAULT_DB_ALIAS else f' with using="{alias}"'
    if form:
        state, remedy = "is open", f"Use `{form}` or `transaction.on_commit`{using}"
    else:
        state = "has written"
        remedy = f"Call it after the block, or in `transaction.on_commit`{using}"
    # This raises, unless the application's calling line has a comment that allows it.
    refuse_at(
        slips.caller(),
        f'`{method}` would take effect at once, although a transaction on the database "{alias}" {state}, and may '
        f"still roll back. {remedy}",
    )


def check_default_database() -> None:
    """Raise `UsageError` if a call without ``using`` would miss the transaction that is open."""
    aliases = [each.alias for each in _open_connections()]
    if aliases and DEFAULT_DB_ALIAS not in aliases:
        raise UsageError(
            f'the open transaction is on the database "{aliases[0]}", so its rollback would still send this; pass '
            f'using="{aliases[0]}", or using="{DEFAULT_DB_ALIAS}" to send it at once'
        )


def _open_connections() -> list[Any]:
    return [*filter(writes.is_in_transaction, connections.all(initialized_only=True))]


def _committed_connection() -> Any:
    """Return the connection whose `on_commit` hook is running, if any. Django has no state that tells."""
    for frame, _line in traceback.walk_stack(sys._getframe()):  # noqa: SLF001
        if frame.f_code.co_name == "run_and_clear_commit_hooks":
            return frame.f_locals.get("self")
    return None
