"""Reads what a live run has besides its history: its unread messages, and its present time.

The debugger can continue a copy of a live run, to show what it would do next. The history is not enough for that: a
signal that the run has yet to read is only in its mailbox, and the run's time decides which timers are due.
"""

from __future__ import annotations

import sys
from base64 import b64encode
from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import pack, unpack, unpack_record
from raftoral.errors import UsageError
from raftoral.interface.views import MailboxView, MessageView
from raftoral.machines.records import runs
from raftoral.machines.runs import mail
from raftoral.replay.history import without_secrets

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Mapping

    from raftoral.ids import GroupId, RunId
    from raftoral.kv import Reader
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.execution.driver.executor import Executor

PAYLOAD_BYTES_MAX: Final = mail.LARGE_UNREAD_BYTES_MAX
"""How much the payloads in one response may take."""


class MailboxReader:
    """Serves `raftoral.interface.operations.runs.Mailbox` on one node."""

    def __init__(
        self,
        routing: Routing,
        executors: Mapping[GroupId, Executor],
        find_latest: Callable[[GroupId, RunId], Awaitable[runs.Run]],
    ) -> None:
        self._routing, self._executors, self._find_latest = routing, executors, find_latest
        self._mailbox_method = routing.serve_plain("run.mailbox", self._serve_mailbox)

    async def read(self, run_id: str) -> MailboxView:
        """Return the mailbox of a run, decrypted.

        A payload may contain a callback's token, with which anyone could complete that callback. Its secret is removed.
        """
        routing = self._routing
        group = await routing.find_group(runs.check_known_id(run_id))
        response = await self._mailbox_method.on_any_member(group, run_id)
        # `generation` and `events` are the number of the run's current history and its length. With them, the debugger
        # can tell whether the mailbox belongs to the history that it has.
        now, generation, events, rows, *_ = response
        messages = []
        # `with_start` marks a message that starts its run if necessary. `*_` skips fields of later releases.
        for kind, name, message_id, with_start, stored, *_ in rows:
            value = await routing.encryption.open(unpack(stored))
            data = without_secrets(pack(value, floats=True, bytes_max=sys.maxsize))
            messages.append(
                MessageView(kind, name, message_id, with_start, b64encode(data).decode())
            )
        return MailboxView(now, generation, events, messages)

    async def _serve_mailbox(self, run_id: str) -> list[Any]:
        """Return ``[present time of the run, generation, number of events, rows]``; see `unread_rows` for the rows."""
        checked_id = runs.check_known_id(run_id)
        group = await self._routing.find_group(checked_id)
        self._routing.check_here([group])
        # Unless the run has completed for good, this first waits until the replica is up to date.
        run = await self._find_latest(group, checked_id)
        rows = [*unread_rows(self._routing.state(group), run.id)]
        # The group's clock may differ from the times in the run's history. Subtracting `clock_offset` converts to the
        # latter.
        return [self._executors[group].now() - run.clock_offset, run.generation, run.length, rows]


def unread_rows(state: Reader, run_id: RunId) -> Iterator[list[Any]]:
    """Yield the fields of each unread message, oldest first, with its payload as it is stored."""
    kinds, size = (mail.SIGNAL, mail.UPDATE), 0
    # Each item is (kind, message id, record). The record has the index of the log entry that delivered it.
    unread = [(kind, *each) for kind in kinds for each in kind.pending(state, run_id)]
    for kind, message_id, record in sorted(unread, key=lambda each: each[2].log_index):
        # The payload is stored apart from the record, as the second of two fields.
        _, stored = unpack_record(
            state.get(kind.mail_key(run_id, record.name, record.number)) or b""
        )
        if (size := size + len(stored)) > PAYLOAD_BYTES_MAX:
            raise UsageError(
                f"the unread messages of run {run_id} take more than {PAYLOAD_BYTES_MAX:,} bytes"
            )
        yield [kind.noun, record.name, message_id, record.with_start, stored]
