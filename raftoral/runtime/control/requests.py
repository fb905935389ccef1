"""What users ask of runs, on any node: start one, send it something, stop it, let it go on.

Owns the checks before a command goes on its way: the definition, the types, the names. The rule it
keeps: every command carries an id, made here if the user gives none, so that repeating it is safe.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from hashlib import sha256
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from raftoral.codec import bare, pack_value, unpack
from raftoral.errors import (
    DefinitionRefused,
    InvalidInput,
    ResultExpired,
    RunConflict,
    RunEnded,
    Unavailable,
    UnknownDefinition,
    UnknownRun,
    UpdateRefused,
    UsageError,
)
from raftoral.ids import Epoch
from raftoral.machines import mail, runs
from raftoral.machines.callbacks import token_of
from raftoral.machines.commands import (
    JOIN,
    BeatCallback,
    Cancel,
    CompleteCallback,
    HandOver,
    Pause,
    Resume,
    Signal,
    SkipStep,
    StartRun,
    Terminate,
    Update,
)
from raftoral.machines.context import Refused
from raftoral.replay.describe import last_key
from raftoral.replay.failures import as_error, failure_of
from raftoral.replay.rules import CURRENT, Rules
from raftoral.runtime.base.backpressure import release_early
from raftoral.runtime.base.routing import refusal_of
from raftoral.runtime.base.subscriptions import STEPS, Topic

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.ids import GroupId, RunId
    from raftoral.machines.base import Result
    from raftoral.machines.command_codec import Command
    from raftoral.replay.effects import Workflow
    from raftoral.replay.effects.queues import Place
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.base.subscriptions import Subscriptions
    from raftoral.runtime.control.starts import Starts
    from raftoral.runtime.views import RunView
    from raftoral.runtime.visibility.lookup import Lookup
    from raftoral.values import Value


class Answer(NamedTuple):
    """What became of an update: its answer, or the failure that it was refused with."""

    ok: bool
    value: Value


class Requests:
    """The requests of one node; all methods belong to the node's loop."""

    def __init__(
        self,
        routing: Routing,
        starts: Starts,
        lookup: Lookup,
        subscriptions: Subscriptions,
        unique: Callable[[], str],
    ) -> None:
        """``unique`` makes an id if the caller gives none: a text that is new each time."""
        self._routing = routing
        self._starts = starts
        self._lookup = lookup
        self._subscriptions = subscriptions
        self._unique = unique
        routing.serve("run.answer", self._serve_answer)
        routing.serve("run.check", self._serve_check)
        routing.serve("run.input", starts.check_here)

    # -------------------------------------------------------------- starting
    async def start(
        self,
        name: str,
        given: object,
        *,
        run_id: str | None,
        version: int | None,
        policy: str,
        request: str | None = None,
        code: Workflow[Any, Any] | str | None = None,
        place: Place | None = None,
    ) -> RunId:
        """Start a run, or do what ``policy`` says if the id is taken; return its id.

        With a ``place`` it waits in that queue before it begins.

        The version is fixed now. `RunConflict` if the id names another run. The same ``request`` is
        one start under every policy. `DefinitionRefused` if ``code`` is not what is deployed.
        """
        chosen = runs.check_run_id(run_id if run_id is not None else f"{name}-{self._unique()}")
        self._routing.check_room(self._routing.group_of(chosen))
        request = request or self._unique()

        if self._starts.rules() is not CURRENT:
            self._starts.portable(given)

        async def begin(version: int | None, rules: Rules | None = None) -> None:
            command = await self._starts.command(
                chosen, name, version, given, policy=policy, request=request, rules=rules
            )
            if place is not None:
                queue, key, priority, _ = place
                command = replace(command, queue=queue, key=key, priority=priority)
            conflict = self._starts.conflict(command, code)
            if conflict and await self._known(chosen) is None:
                raise DefinitionRefused(conflict)
            await self._start(command)

        try:
            await begin(version)
        except (RunConflict, InvalidInput) as error:
            known = await self._known(chosen) if await self._is_kept(chosen) else None
            if known is not None and known.name == name:
                # It may be the same start again: another version, or other rules, store another input.
                joins = policy == JOIN or isinstance(error, RunConflict)
                rules = await self._starts.rules_for(chosen) if joins else None
                with suppress(RunConflict, InvalidInput):
                    await begin(version or known.version, rules)
                    return chosen
            raise
        return chosen

    async def _start(self, command: StartRun) -> None:
        run_id, encryption = command.run_id, self._routing.encryption
        if encryption.is_on:
            sealed = replace(command, input=await encryption.seal(command.input))
            try:
                await self._say(run_id, sealed)
                return
            except RunConflict:
                # A run from before the encryption is joined by the input that it has in the clear.
                known = (
                    await self._lookup.plain_input(run_id) if await self._is_kept(run_id) else b""
                )
                if known != sha256(bare(command.input)).digest():
                    raise
        await self._say(run_id, command)

    async def _is_kept(self, run_id: RunId) -> bool:
        try:
            return await self._known(run_id) is not None
        except ResultExpired:
            return False

    async def _stored(self, run_id: RunId, data: bytes, *, failure: bool = False) -> bytes:
        """Return a packed value as that run stores it."""
        encryption = self._routing.encryption
        if not encryption.is_on:
            return data
        with suppress(UnknownRun, ResultExpired):  # Then the group refuses it, in its own words.
            if await self._lookup.plain_input(run_id):
                return data
        return await encryption.seal(data, failure=failure)

    async def _known(self, run_id: RunId) -> RunView | None:
        try:
            return await self._lookup.show(run_id)
        except UnknownRun:
            return None

    # -------------------------------------------------------------- its life
    async def cancel(
        self, run_id: str, reason: str, request: str | None = None, by: str = ""
    ) -> None:
        """Ask a run to stop."""
        chosen = runs.check_known_id(run_id)
        await self._say(chosen, Cancel(chosen, reason, request or self._unique()), by)

    async def terminate(
        self, run_id: str, reason: str, request: str | None = None, by: str = ""
    ) -> None:
        """End a run at once."""
        chosen = runs.check_known_id(run_id)
        await self._say(chosen, Terminate(chosen, reason, request or self._unique()), by)

    async def skip(
        self, run_id: str, step: str, reason: str, request: str | None = None, by: str = ""
    ) -> None:
        """Let a compensation of a run be that will never succeed."""
        chosen = runs.check_known_id(run_id)
        await self._say(chosen, SkipStep(chosen, step, reason, request or self._unique()), by)

    async def pause(
        self, run_id: str, reason: str, request: str | None = None, by: str = ""
    ) -> None:
        """Let a run begin nothing more."""
        chosen = runs.check_known_id(run_id)
        separate = self._routing.supports("pause.separate")
        if not separate and (queue := (await self._lookup.show(chosen)).queue):
            raise UsageError(
                f"run {run_id} waits in queue {queue}, and cannot be paused there until the upgrade is "
                "finished; `raftoral upgrade` shows what is missing"
            )
        await self._say(chosen, Pause(chosen, reason, request or self._unique(), separate), by)

    async def resume(self, run_id: str, request: str | None = None, by: str = "") -> None:
        """Let a paused run go on."""
        chosen = runs.check_known_id(run_id)
        result = await self._say(chosen, Resume(chosen, request or self._unique()), by)
        if result[1] == runs.PARKED:
            await self._offer(chosen)

    async def _offer(self, run_id: RunId) -> None:
        """Have the members try a run again that none of them could continue."""
        run = await self._lookup.show(run_id)
        if run.owner or run.ended:
            return
        for member in self._routing.members(self._routing.group_of(run_id)):
            with suppress(
                InvalidInput
            ):  # Stale: that member is down, or the run has an owner by now.
                await self._say(run_id, HandOver(run_id, Epoch(run.epoch), "", member))
                return

    # -------------------------------------------------------------- what it is sent
    async def signal(
        self, run_id: str, name: str, payload: object, signal_id: str | None, by: str = ""
    ) -> None:
        """Put a signal into a run's mailbox; the same ``signal_id`` is one signal.

        `InvalidInput` if the run's workflow takes none of that name, or not with such a payload.
        """
        chosen = runs.check_known_id(run_id)
        self._routing.check_room(self._routing.group_of(chosen))
        mark = signal_id or self._unique()
        data = await self._checked_payload(chosen, "signal", name, payload)
        await self._say(chosen, Signal(chosen, name, mark, data), by)

    async def update(
        self,
        run_id: str,
        name: str,
        payload: object,
        update_id: str | None,
        timeout: float | None,
        by: str = "",
    ) -> Value:
        """Put a request into a run's mailbox and return its answer; the same id is one request.

        `InvalidInput` as for `signal`, `UpdateRefused` if the run's handler refuses it, `RunEnded` if
        the run ends before it takes it, `TimeoutError` after ``timeout`` seconds: ask again with the
        same id.
        """
        chosen = runs.check_known_id(run_id)
        self._routing.check_room(self._routing.group_of(chosen))
        mark = update_id or self._unique()
        data = await self._checked_payload(chosen, "update", name, payload)
        result = await self._say(chosen, Update(chosen, name, mark, data), by)
        release_early()
        if result[1] == "answered":
            return _told(Answer(result[2], await self._routing.encryption.open(unpack(result[3]))))
        group = self._routing.group_of(chosen)
        answer = await self._subscriptions.until(
            Topic(group, chosen, STEPS), lambda: self._answer(group, chosen, mark), timeout
        )
        if answer is None:
            raise TimeoutError(
                f"run {run_id} has not answered update {mark} within {timeout} s; "
                "ask again with the same id"
            )
        return _told(Answer(answer.ok, await self._routing.encryption.open(answer.value)))

    async def _checked_payload(self, run_id: RunId, noun: str, name: str, payload: object) -> bytes:
        """Return the packed payload of a signal or an update; `InvalidInput` if it does not fit.

        A member with the workflow's code checks it. If none can be reached, it is accepted as it is:
        a mailbox stays open while the application is down, and the run's owner checks again.
        """
        group = self._routing.group_of(run_id)
        plain = self._starts.portable(payload)
        try:
            checked = await self._routing.ask_with_code(
                group,
                lambda: self._check(group, run_id, noun, name, plain),
                "run.check",
                [run_id, noun, name, plain],
            )
        except UnknownDefinition:
            checked = plain
        return await self._stored(run_id, pack_value(checked))

    async def _check(
        self, group: GroupId, run_id: RunId, noun: str, name: str, payload: Value
    ) -> Value:
        run = await self._lookup.find(group, run_id)
        definition = await self._starts.definitions.of_run(run)
        rules = self._lookup.rules_of(group, run)
        return self._starts.loader.checked_mail(definition, noun, name, payload, rules)

    async def _serve_check(self, run_id: str, noun: str, name: str, payload: Value) -> Value:
        chosen = runs.check_known_id(run_id)
        group = self._routing.group_of(chosen)
        if not self._routing.is_here(group):
            raise Unavailable(f"group {group} is not on this node")
        return await self._check(group, chosen, noun, name, payload)

    async def _answer(self, group: GroupId, run_id: RunId, update_id: str) -> Answer | None:
        """Return the answer to an update, None while there is none."""
        if not self._routing.is_here(group):
            there = await self._routing.ask(group, "run.answer", [run_id, update_id])
            return None if there is None else Answer(*cast("tuple[bool, Value]", there))
        told = mail.answer_of(self._routing.state(group), run_id, update_id)
        if told is not None:
            return Answer(*told)
        run = await self._lookup.find(group, run_id)
        if not run.live:
            run = await self._lookup.find_latest(group, run_id)
        if not run.live:
            raise RunEnded(f"run {run_id} is {run.status}; it ended without answering the update")
        return None

    async def _serve_answer(self, run_id: str, update_id: str) -> Value:
        chosen = runs.check_known_id(run_id)
        group = self._routing.group_of(chosen)
        await self._lookup.find_latest(group, chosen)
        answer = await self._answer(group, chosen, update_id)
        return None if answer is None else [*answer]

    # -------------------------------------------------------------- callbacks
    async def complete_callback(self, token: str, value: object) -> None:
        """Complete a step of a run with its result; `InvalidInput` if it does not fit the declared type."""
        run_id, data = _run_of(token), None
        if self._starts.rules() is CURRENT:
            try:
                key = last_key(token_of(token).path)
                data = await self._checked_payload(run_id, "callback", key, value)
            except InvalidInput:
                await self.beat_callback(token)  # Only the holder of the token learns the type.
                raise
            except (UnknownRun, ResultExpired):
                pass  # The group refuses it, in its own words.
        data = data or await self._stored(run_id, pack_value(self._starts.portable(value)))
        await self._say(run_id, CompleteCallback(token, True, data))

    async def fail_callback(self, token: str, error: BaseException) -> None:
        """Complete a step of a run with a failure."""
        data = pack_value(failure_of(error))
        data = await self._stored(_run_of(token), data, failure=True)
        await self._say(_run_of(token), CompleteCallback(token, False, data))

    async def beat_callback(self, token: str) -> None:
        """Report that the holder of a token still works on it."""
        await self._say(_run_of(token), BeatCallback(token))

    async def _say(self, run_id: RunId, command: Command, by: str = "") -> Result:
        """Put a command through the log of a run's group."""
        return await self._routing.say(run_id, command.encode(), by)


def _run_of(token: str) -> RunId:
    try:
        return token_of(token).run_id
    except Refused as refused:
        raise refusal_of(["refused", refused.kind, str(refused)]) from None


def _told(answer: Answer) -> Value:
    if answer.ok:
        return answer.value
    failure = as_error(answer.value)
    raise UpdateRefused(failure.name, failure.message, failure.details)
