"""Encrypts the reason that an operator gives with a request, and recognizes requests first sent unencrypted.

An operator cancels a run "because Ann has died". In an encrypted cluster, that reason is encrypted (*sealed*) like a
value, and stored as a string (`raftoral.replay.sealed_texts`).

A Raft group recognizes a repeated request by its id and a digest of its content. Suppose that the cancellation is first
sent in plain text, its response is lost, and the run is encrypted before the caller repeats it. The group has the
digest of the plain request, and now gets a digest that was computed with the key. The two differ, so it refuses the id
as reused, with `RunConflict`.

Only a node with the key can tell that both are the same. It computes the plain digest, and asks a member of the group
for the result that is stored under it. It asks by a call between nodes, and not by a command in the log: whoever reads
the disk could test guesses of the reason against a plain digest.

Starts, updates, and the results of callbacks and approvals can be repeated in the same way. For those, `input_hash`,
`has_update` and `has_ended` only look up the stored digests, and their callers handle the repetition.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeAlias, cast

from raftoral.errors import CodecFailed, InvalidInput, RunConflict
from raftoral.ids import GroupId, RunId
from raftoral.machines import commands, deduplication, keyspace
from raftoral.machines.base import is_refused
from raftoral.machines.records import approvals, runs
from raftoral.machines.runs import callbacks, lifecycle, mail
from raftoral.replay import sealed_texts

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftoral.kv import Reader
    from raftoral.machines.base import Result
    from raftoral.runtime.base.routing import Routing

RunRequest: TypeAlias = (
    commands.Cancel | commands.Terminate | commands.Pause | commands.SkipStep | commands.ResolveStep
)

_FAILURES = {commands.Cancel.tag: "Cancelled", commands.Terminate.tag: "Terminated"}
"""The failure with which each of these commands may end a run."""


class PrivateRequests:
    """The service of one node. All methods must be called on the node's loop."""

    def __init__(self, routing: Routing, error_of: Callable[[Result], Exception]) -> None:
        # ``error_of`` turns a result by which a group has refused a command into an exception.
        self._routing, self._error_of = routing, error_of
        # `serve` registers a handler for peers, and returns the object that calls it on any node. In an encrypted
        # cluster these calls are encrypted, except those of `serve_plain`.
        self._result_method = routing.serve("request.result", self._serve_result)
        self._update_method = routing.serve("request.has_update", self._serve_has_update)
        self._ended_method = routing.serve("request.has_ended", self._serve_has_ended)
        self._input_method = routing.serve_plain("run.input_hash", self._serve_input_hash)

    # -------------------------------------------------------------- reasons
    async def propose_for_run(
        self, command: RunRequest, by: str, is_plain: Callable[[RunId], Awaitable[bool]]
    ) -> Result:
        """Propose a request, with its reason encrypted unless its run ``is_plain``.

        ``by`` names the requester. ``is_plain`` says whether a run is stored unencrypted. If the group refuses the
        encrypted request as a conflict, return the result that its plain form has got earlier, if any.
        """
        routing, run_id = self._routing, command.run_id
        stored = await self.sealed_for_run(command, is_plain)
        try:
            return await routing.propose_for_run(run_id, stored.encode(), by)
        except RunConflict:
            group, key = await routing.find_group(run_id), keyspace.requests_key(run_id)
            # The conflict is real if nothing was encrypted, or if the group has not seen the plain form either.
            if stored is command or not (
                result := await self._result_of_plain(group, key, command)
            ):
                raise
            return result

    async def propose_for_schedule(self, command: commands.PauseSchedule) -> Result:
        """Propose a request to a schedule, with its reason encrypted."""
        # A schedule stays in the group that its name hashed to when the cluster was created.
        group, stored = self._routing.founding_group(command.schedule), command
        if self._must_seal(command.reason):
            stored = replace(command, reason=await self._seal(command))
        try:
            return await self._routing.propose(group, stored.encode())
        except RunConflict:
            # As in `propose_for_run`, the conflict may only mean that this request was first sent unencrypted.
            key = keyspace.schedule_requests_key(command.schedule)
            if stored is command or not (
                result := await self._result_of_plain(group, key, command)
            ):
                raise
            return result

    async def sealed_for_run(
        self, command: RunRequest, is_plain: Callable[[RunId], Awaitable[bool]]
    ) -> RunRequest:
        """Return a request as its run stores it: with its reason encrypted, or else the very same object."""
        # The node that executes an unencrypted run decrypts nothing for it, and the workflow's code may read the
        # reason.
        if not self._must_seal(command.reason) or await is_plain(command.run_id):
            return command
        return replace(command, reason=await self._seal(command))

    def _must_seal(self, reason: str) -> bool:
        """Return whether a reason has to be encrypted. Raises `InvalidInput` if it looks encrypted already."""
        # If such a text were stored as it is, readers would try to decrypt it.
        if sealed_texts.parse(reason) is not None:
            raise InvalidInput(
                "this reason has the form of an encrypted one; remove its first character"
            )
        # `covers_all`: the cluster is encrypted, and no unfinished upgrade keeps it from encrypting reasons.
        return bool(reason) and self._routing.encryption.covers_all

    async def _seal(self, command: RunRequest | commands.PauseSchedule) -> str:
        """Return a command's reason encrypted. Raises `CodecFailed` if this node lacks the cluster's keys."""
        reason = lifecycle.check_plain_reason(command.reason)
        try:
            sealer = await self._routing.encryption.register_sealer()
        except CodecFailed as error:
            raise CodecFailed(f"{error}. Without a reason, this request needs no keys") from None
        # A cancel or a terminate may end the run with an error that quotes the reason. The group has no key to build
        # that error, so what is encrypted here is the whole error: its name, with the reason as its message.
        return await sealer.seal_text(reason, _FAILURES.get(command.tag, ""))

    async def _result_of_plain(
        self, group: GroupId, key: bytes, command: RunRequest | commands.PauseSchedule
    ) -> Result | None:
        """Return the result that an unencrypted request has got earlier, or None if the group has not seen it.

        If the group refused it then, raise that error. ``key`` is where the group stores the results of past requests.
        """
        # The digest that the group has stored, if it has applied this command in plain text.
        content = deduplication.content_of(command)
        # The first ``group`` chooses the member to call. The rest are the arguments of `_serve_result`.
        found = await self._result_method.on_any_member(group, group, key, command.request, content)
        if found is not None and is_refused(result := cast("Result", found)):
            raise self._error_of(result)
        return cast("Result | None", found)

    async def _serve_result(self, group: int, key: bytes, request: str, content: bytes) -> Any:
        return deduplication.result_of(await self._current_state(group), key, request, content)

    # -------------------------------------------------------------- starts and updates
    async def input_hash(self, run_id: RunId) -> bytes:
        """Return the digest of the input with which a run was started, or empty bytes if there is no such run.

        It remains that of the plain input if the run is encrypted later.
        """
        group = await self._routing.find_group(run_id)
        return await self._input_method.on_any_member(group, group, run_id)

    async def _serve_input_hash(self, group: int, run_id: str) -> bytes:
        run = runs.find(await self._current_state(group), RunId(run_id))
        return b"" if run is None else run.input_hash

    async def has_update(self, run_id: RunId, update_id: str, sent: bytes) -> bool:
        """Return whether a run has the update with this id, and with the digest ``sent`` of a plain payload."""
        group = await self._routing.find_group(run_id)
        return await self._update_method.on_any_member(group, group, run_id, update_id, sent)

    async def _serve_has_update(self, group: int, run_id: str, update_id: str, sent: bytes) -> bool:
        # An *update* is a message to a run that gets a response. `seen` is the group's record of it.
        seen = mail.UPDATE.find(await self._current_state(group), RunId(run_id), update_id)
        return seen is not None and sent in seen.digests

    # -------------------------------------------------------------- callbacks and approvals
    async def has_ended(self, run_id: RunId, address: str, digests: list[bytes]) -> bool:
        """Return whether a callback or an approval has already ended with a plain value that has one of these digests.

        Both are steps that wait for a result from outside. ``address`` is the callback's token without its secret, or
        the tag that identifies the approval.
        """
        # `covers_all` is false if the cluster is not encrypted, or while an upgrade keeps it from encrypting the
        # retries of plain runs.
        if not self._routing.encryption.covers_all:
            return False
        group = await self._routing.find_group(run_id)
        return await self._ended_method.on_any_member(group, group, run_id, address, digests)

    async def _serve_has_ended(
        self, group: int, run_id: str, address: str, digests: list[bytes]
    ) -> bool:
        reader = await self._current_state(group)
        if (run := runs.find(reader, RunId(run_id))) is None:
            return False
        # A token without its secret contains a dot, and an approval's tag does not.
        if "." in address:
            # `outcome_of` returns the digest of the result with which the callback has ended.
            return callbacks.outcome_of(reader, run, address) in digests
        decided = approvals.find(reader, run.id, address)
        return decided is not None and not {*decided.digests}.isdisjoint(digests)

    async def _current_state(self, group: int) -> Reader:
        """Return this node's replica of a group, once it has applied all that the group has committed."""
        await self._routing.barrier(GroupId(group))
        self._routing.check_here([GroupId(group)])
        return self._routing.state(GroupId(group))
