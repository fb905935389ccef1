"""Stores and restores what an agent's tool call changes in ``deps``, the object that the application gives its tools.

The tool ``search`` appends to ``deps.findings``, and the node dies. The activity's next attempt builds new deps, and
reuses the tool's stored result without calling it. The findings would be empty. So with
``stored_deps="deps.findings"``, `Deps.watch` finds the call's *changes*, which are stored with its result, and
`Deps.restore` repeats them:

    {"deps.findings": ['["late delivery"]', []]}      {path: [the field's new value as JSON text, replaced]}

Objects are restored in place, since the activity may hold them too. ``replaced`` has the exceptions: the paths to which
the call itself has assigned another object.

The text is empty for a change that could not be stored, or that ``stored_deps`` does not list. The call itself is still
stored, so that it is not repeated, and the attempt then fails. If the user has given any ``stored_deps``, a change of
an unlisted field only draws a warning.

A *turn* is one run of an agent (`raftoral.agents.keyed.turn`). To *park* is to block the workflow's run until its code
is corrected.
"""

from __future__ import annotations

import json
from collections import deque
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import date, time, timedelta
from enum import Enum
from numbers import Number
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, Final, NoReturn
from uuid import UUID

from raftoral.agents.digests import digest
from raftoral.agents.encoding import decode_output, encode_output
from raftoral.agents.keyed.attempt import AttemptTurns
from raftoral.agents.keyed.matching import RESTART
from raftoral.agents.keyed.options import read_path, warn_once
from raftoral.agents.members import Member, members_of, walk
from raftoral.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping

    from pydantic_ai import RunContext

    from raftoral.replay.activity.remembered import Memory

_SCALARS: Final = (str, bytes, Number, date, time, timedelta, UUID, Enum, PurePath)
_NOT_STORED: Final = ""

_turn_depth: ContextVar[int] = ContextVar("depth", default=0)
"""How many turns enclose the current code. That is more than one inside a sub-agent."""


class Deps:
    """The deps of one turn. ``paths`` is ``stored_deps``; if that is None, tools must change no plain data in them."""

    def __init__(self, ctx: RunContext[Any], paths: tuple[str, ...] | None) -> None:
        self._ctx = ctx
        self._paths = paths or ()
        self._has_stored_deps = paths is not None
        if "deps" in self._paths and not _is_container(ctx.deps):
            raise UsageError(
                "these deps cannot be restored as a whole: list their fields in `stored_deps`"
            )
        for path in self._paths:
            self._encode(path)  # Raise before a request is paid for.

    @contextmanager
    def owned(self, memory: Memory, turn_id: str) -> Iterator[None]:
        """Reserve the stored fields for this turn while the block runs. Raises `UsageError` if another turn has one.

        Each call stores a field's whole value. If the turns of tickets 7 and 8 appended to one list, restoring a call
        of one would overwrite what the other has added. A sub-agent may use its parent's field, since it runs inside
        one of the parent's calls.
        """
        first_users, depth, keys = memory.shared(AttemptTurns).owners, _turn_depth.get(), set()
        for field in map(self._field, self._paths):
            # A list or a dict is identified by itself, since two deps may share it. Any other value is identified by
            # its owner and its name.
            is_mutable = type(field.value).__hash__ is None
            shared, name = (field.value, "") if is_mutable else (field.owner, field.key)
            key = f"{depth} {id(shared)} {name}"
            first_turn_id, _ = first_users.setdefault(key, (turn_id, shared))
            is_in_use = key in memory.running_names
            belongs_to_other_id = first_turn_id != turn_id and depth == 0
            if is_in_use or belongs_to_other_id:
                raise UsageError(
                    f"two turns share the stored `{field.path}`: give each its own, and join them afterwards"
                )
            keys.add(key)
        memory.running_names.update(keys)
        token = _turn_depth.set(depth + 1)
        try:
            yield
        finally:
            _turn_depth.reset(token)
            memory.running_names.difference_update(keys)

    def fingerprint(self) -> dict[str, str]:
        """Return a short digest of the user, and of the plain data in each field that is not stored."""
        inputs = {"user_id": self._ctx.user_id, **self._unlisted_data()}
        return {name: digest(each)[:8] for name, each in inputs.items()}

    def watch(self, actor: str) -> Callable[[], dict[str, list[Any]]]:
        """Return a function that returns the changes since now. Pass them to `check_stored` once the call is stored."""
        unlisted_before = self._unlisted_data()
        before = {path: (self._encode(path), self._containers(path)) for path in self._paths}

        def changes() -> dict[str, list[Any]]:
            found: dict[str, list[Any]] = {}
            unlisted_now = self._unlisted_data()
            for path in unlisted_before | unlisted_now:
                if unlisted_before.get(path) == unlisted_now.get(path):
                    continue
                if self._has_stored_deps:
                    warn_once(f"{_undeclared(path, actor)}, unless it is only a cache")
                    break
                found[path] = [_NOT_STORED, []]
            for path, (old_text, old) in before.items():
                encoded, new = encode_output(read_path(self._ctx, path)), self._containers(path)
                text = _NOT_STORED if encoded.obstacle else encoded.text
                # The containers that are other objects than before the call.
                replaced = [each for each in new if old.get(each, new[each]) is not new[each]]
                if replaced or text != old_text:
                    found[path] = [text, replaced]
            return found

        return changes

    def restore(self, changes: Mapping[str, list[Any]], park: Callable[[str], NoReturn]) -> None:
        """Repeat the changes of a stored call."""
        self.check_stored(changes, "a stored call")
        for path, (text, replaced) in changes.items():
            if text == _NOT_STORED:
                # The user has listed the field since, but its value from that call is lost.
                if any(_overlap(path, each) for each in self._paths):
                    park(
                        f"a finished call changed `{path}` before that could be stored. List its tool in "
                        f"`Durable(repeated_tools=...)` to call it again with the same key, {RESTART}"
                    )
                continue
            try:
                field = self._field(path)
                value = _merge(field, decode_output(json.loads(text)), {*replaced})
                if value is not field.value:
                    field.assign(value)
            except (UsageError, LookupError, AttributeError, TypeError, ValueError) as error:
                park(
                    f"the stored `{path}` no longer fits ({type(error).__name__}). Undo the change, {RESTART}"
                )

    def check_stored(self, changes: Mapping[str, list[Any]], actor: str) -> None:
        """Raise `UsageError` if a call has changed a field that is undeclared, or now cannot be stored."""
        for path, (text, _) in changes.items():
            if text == _NOT_STORED and not self._has_stored_deps:
                raise UsageError(
                    f"{_undeclared(path, actor)}. If it is only a cache, write `stored_deps=[]`"
                )
            if text == _NOT_STORED and path in self._paths:
                self._encode(path)  # Raises if the value cannot be stored.

    def _field(self, path: str) -> Member:
        owner, _, name = path.rpartition(".")
        return Member(path, read_path(self._ctx, path), read_path(self._ctx, owner), name)

    def _containers(self, path: str) -> dict[str, object]:
        return {
            each.path: each.value for each in walk(self._field(path)) if _is_container(each.value)
        }

    def _encode(self, path: str) -> str:
        encoded = encode_output(read_path(self._ctx, path))
        if encoded.obstacle:
            raise UsageError(
                f"`{path}` is {encoded.obstacle.removeprefix('returned ')}. Store plain data, or list the tools "
                "that build it in `Durable(repeated_tools=...)`"
            )
        return encoded.text

    def _unlisted_data(self) -> dict[str, object]:
        """Return a copy of the plain data in each public field that is not stored."""

        def skips(member: Member) -> bool:
            return member.path in self._paths or str(member.key).startswith("_")

        root = self._field("deps")
        if skips(root) or isinstance(root.value, list | set):
            fields = [root]
        else:
            named = (
                root.value._asdict()
                if hasattr(type(root.value), "_asdict")
                else members_of(root.value)
            )
            fields = [
                root.child(*each) for each in (named or getattr(root.value, "__dict__", {})).items()
            ]
        return {
            field.path: {each.path: _comparable(each.value) for each in walk(field, skips)}
            for field in fields
            if not skips(field)
        }


def _undeclared(path: str, actor: str) -> str:
    return (
        f"`{path}` changed during {actor}, which a retry does not call again. "
        "List it in `Durable(stored_deps=...)`"
    )


def _overlap(first: str, second: str) -> bool:
    """Return whether one of two paths contains the other."""
    return f"{first}.".startswith(f"{second}.") or f"{second}.".startswith(f"{first}.")


def _comparable(value: object) -> object:
    """Return what is compared of a value, apart from its members."""
    if isinstance(value, set | frozenset):
        return frozenset(map(_comparable, value))
    if isinstance(value, tuple | deque):
        return tuple(map(_comparable, value))
    return value if isinstance(value, _SCALARS) else type(value)


def _is_container(value: object) -> bool:
    return isinstance(value, set | deque) or members_of(value) is not None


def _merge(member: Member, new: Any, replaced: Collection[str]) -> Any:
    """Return the member's own object with the contents of ``new``, or ``new`` if the call replaced that object."""
    old = member.value
    if member.path in replaced or type(old) is not type(new) or not _is_container(old):
        return new
    members = members_of(old) or {}
    merged = {
        key: _merge(member.child(key, members.get(key)), each, replaced)
        for key, each in (members_of(new) or {}).items()
    }
    if isinstance(old, list | deque):
        old.clear()
        old.extend(merged.values() or new)
    elif isinstance(old, dict | set):
        old.clear()
        old.update(merged or new)
    else:
        for key, each in merged.items():
            member.child(key, None).assign(each)
    return old
