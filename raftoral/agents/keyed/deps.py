"""Stores and restores what an agent's tool call changes in ``deps``, the object that the application gives its tools.

The tool ``search`` appends to ``deps.findings``, and the node dies. The activity's next attempt builds new deps, and
reuses the tool's stored result without calling it. The findings would be empty. So with the agent's option
``stored_deps="deps.findings"``, `Deps.watch` finds the call's *changes*, which are stored with its result, and
`Deps.restore` repeats them:

    {"deps.findings": ['["late delivery"]', []]}      {path: [the field's new value as JSON text, replaced]}

Here ``replaced`` is empty. A container, such as a list, is normally restored in place, since the activity may have its
own reference to it. But if the tool has assigned a new one, as in ``deps.findings = []``, the old one must stay as it
was. ``replaced`` lists such paths.

Two kinds of change cannot be repeated. The call's result is stored all the same, so that the tool is not called again:

- A listed field gets a value that cannot be stored, such as an open file. The attempt then fails.
- A field changes that is not listed. The attempt fails too, unless the user has passed some ``stored_deps``, even an
  empty list. The field may then be a mere cache, so there is only a warning.

A *turn* is one run of an agent. `Deps.owned` keeps two turns from storing the same field.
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
"""The types whose values are compared to notice a change. With the containers around them, they are *plain data*."""
_NOT_STORED: Final = ""
"""Stands in a call's changes in place of the JSON text, if the field's new value was not stored."""

_turn_depth: ContextVar[int] = ContextVar("depth", default=0)
"""How many turns enclose the current code. That is more than one inside a sub-agent."""


class Deps:
    """The deps of one turn. ``paths`` is the option ``stored_deps``, or None if the user has not passed it."""

    def __init__(self, ctx: RunContext[Any], paths: tuple[str, ...] | None) -> None:
        self._ctx = ctx
        self._paths = paths or ()
        self._has_stored_deps = paths is not None
        # The deps object itself cannot be swapped for another, so it can be restored only by changing its contents.
        if "deps" in self._paths and not _is_container(ctx.deps):
            raise UsageError(
                "these deps cannot be restored as a whole: list their fields in `stored_deps`"
            )
        for path in self._paths:
            # If the field is missing or cannot be stored, raise now, before a request to the model is paid for.
            self._encode(path)

    @contextmanager
    def owned(self, memory: Memory, turn_id: str) -> Iterator[None]:
        """Reserve the listed fields for this turn while the block runs. Raises `UsageError` if another turn has one.

        Each call stores a field's whole value. If the turns of tickets 7 and 8 appended to one list, restoring a call
        of one would overwrite what the other has added. A sub-agent may use its parent's field, since it runs inside
        one of the parent's calls. So a field is reserved only against turns at the same depth.

        ``turn_id`` identifies the piece of work, such as the ticket. ``memory`` has what the turns of one attempt
        share.
        """
        # A key identifies a field. This maps each key to the first turn that has used it in this attempt.
        first_users = memory.shared(AttemptTurns).owners
        depth = _turn_depth.get()
        keys = set()
        for field in map(self._field, self._paths):
            shared, name = _identity(field)
            key = f"{depth} {id(shared)} {name}"
            # The entry keeps `shared` alive, so that no other object gets its address.
            first_turn_id, _ = first_users.setdefault(key, (turn_id, shared))
            # `running_names` has the keys of the turns that are running now.
            is_in_use = key in memory.running_names
            # Even once the turn of ticket 7 has ended, ticket 8 may not take its field over, since the values stored
            # for ticket 8 would include the work of ticket 7. Sub-agents may use a field one after another.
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
        """Return short digests of the user's id and of each unlisted field, to notice when turns have other deps."""
        inputs = {"user_id": self._ctx.user_id, **self._unlisted_data()}
        return {name: digest(each)[:8] for name, each in inputs.items()}

    def watch(self, actor: str) -> Callable[[], dict[str, list[Any]]]:
        """Take a snapshot of the deps before a call. Return a function that gives the call's changes afterwards.

        ``actor`` names the call in a warning, such as "the tool search". Pass the changes to `check_stored` once the
        call's result is stored.
        """
        unlisted_before = self._unlisted_data()
        before = {path: (self._encode(path), self._containers(path)) for path in self._paths}

        def changes() -> dict[str, list[Any]]:
            found = self._unlisted_changes(unlisted_before, actor)
            # Add the listed fields. An `obstacle` is the reason why a value cannot be stored.
            for path, (old_text, old_containers) in before.items():
                encoded = encode_output(read_path(self._ctx, path))
                new_containers = self._containers(path)
                text = _NOT_STORED if encoded.obstacle else encoded.text
                # The paths at which the call has put a new container in place of the old one.
                replaced = [
                    inner_path
                    for inner_path, container in new_containers.items()
                    if inner_path in old_containers and old_containers[inner_path] is not container
                ]
                if replaced or text != old_text:
                    found[path] = [text, replaced]
            return found

        return changes

    def _unlisted_changes(self, before: dict[str, object], actor: str) -> dict[str, list[Any]]:
        """Return a call's changes to unlisted fields, or only warn if the user has passed ``stored_deps``."""
        found: dict[str, list[Any]] = {}
        now = self._unlisted_data()
        for path in before | now:
            if before.get(path) == now.get(path):
                continue
            if self._has_stored_deps:
                warn_once(f"{_undeclared(path, actor)}, unless it is only a cache")
                break
            # Record the change as not stored. `check_stored` then raises for it, both in this attempt and in a later
            # one that reuses the call.
            found[path] = [_NOT_STORED, []]
        return found

    def restore(self, changes: Mapping[str, list[Any]], park: Callable[[str], NoReturn]) -> None:
        """Repeat the changes of a stored call, when a later attempt reuses its result.

        If that is impossible, call ``park`` with the reason. It raises, and blocks the workflow's run until a person
        has corrected the code.
        """
        self.check_stored(changes, "a stored call")
        for path, (text, replaced) in changes.items():
            if text == _NOT_STORED:
                # The call's value of this field is lost. That matters if `stored_deps` lists the field, or a part or a
                # parent of it, since the user then relies on it.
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
        """Raise `UsageError` for a change that was not stored, unless the user's options accept that."""
        for path, (text, _) in changes.items():
            # Without the option `stored_deps`, no field may change. With it, a change of an unlisted field is accepted.
            if text == _NOT_STORED and not self._has_stored_deps:
                raise UsageError(
                    f"{_undeclared(path, actor)}. If it is only a cache, write `stored_deps=[]`"
                )
            if text == _NOT_STORED and path in self._paths:
                # This raises, with the reason, if the field's present value cannot be stored.
                self._encode(path)

    def _field(self, path: str) -> Member:
        """Return the value at a path such as ``deps.findings``, with the object that has it, so that it can be set."""
        owner, _, name = path.rpartition(".")
        return Member(path, read_path(self._ctx, path), read_path(self._ctx, owner), name)

    def _containers(self, path: str) -> dict[str, object]:
        """Return the containers in a field, at any depth and including the field itself, by their paths."""
        return {
            each.path: each.value for each in walk(self._field(path)) if _is_container(each.value)
        }

    def _encode(self, path: str) -> str:
        """Return a field's value as JSON text. Raises `UsageError` if it cannot be stored."""
        encoded = encode_output(read_path(self._ctx, path))
        # The obstacle is the reason, worded for a result: "returned a Socket that cannot be restored from JSON".
        if encoded.obstacle:
            raise UsageError(
                f"`{path}` is {encoded.obstacle.removeprefix('returned ')}. Store plain data, or list the tools "
                "that build it in `Durable(repeated_tools=...)`"
            )
        return encoded.text

    def _unlisted_data(self) -> dict[str, object]:
        """Return a snapshot of the public fields that ``stored_deps`` does not list, to compare with a later one.

        Each field maps to the values in it, by path: ``{"deps.cart": {"deps.cart": list, "deps.cart[0]": "pen"}}``.
        """

        def skips(member: Member) -> bool:
            return member.path in self._paths or str(member.key).startswith("_")

        root = self._field("deps")
        # The deps count as one field if they are listed as a whole, or have no named fields.
        if skips(root) or isinstance(root.value, list | set):
            fields = [root]
        else:
            # The deps may be a named tuple, which has `_asdict`, or a dict, a Pydantic model or a dataclass, which
            # `members_of` reads. For any other object, its `__dict__` is used.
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


def _identity(field: Member) -> tuple[object, object]:
    """Return an object and a name that together identify a field, whichever deps object leads to it.

    Two deps objects may share one list, so a mutable value identifies the field by itself. Two equal numbers may be the
    same object by chance, so any other field is identified by the object that has it, and by its name there.
    """
    # Mutable containers, such as lists and dicts, are not hashable.
    is_mutable = type(field.value).__hash__ is None
    return (field.value, "") if is_mutable else (field.owner, field.key)


def _undeclared(path: str, actor: str) -> str:
    return (
        f"`{path}` changed during {actor}, which a retry does not call again. "
        "List it in `Durable(stored_deps=...)`"
    )


def _overlap(first: str, second: str) -> bool:
    """Return whether one of two paths contains the other."""
    return f"{first}.".startswith(f"{second}.") or f"{second}.".startswith(f"{first}.")


def _comparable(value: object) -> object:
    """Return what stands for a value in a snapshot. For a list, a dict or an object, that is just its class.

    `walk` visits the members of lists, dicts, models and dataclasses by itself. It does not enter sets, tuples and
    deques, so their items are copied here.
    """
    if isinstance(value, set | frozenset):
        return frozenset(map(_comparable, value))
    if isinstance(value, tuple | deque):
        return tuple(map(_comparable, value))
    return value if isinstance(value, _SCALARS) else type(value)


def _is_container(value: object) -> bool:
    return isinstance(value, set | deque) or members_of(value) is not None


def _merge(member: Member, new: Any, replaced: Collection[str]) -> Any:
    """Return the value that ``member`` must have to equal the stored value ``new``.

    If possible, that is the member's present container, which is refilled in place. It is ``new`` itself for a scalar,
    for a value of another class, and at a path that the call has ``replaced``.
    """
    old = member.value
    if member.path in replaced or type(old) is not type(new) or not _is_container(old):
        return new
    members = members_of(old) or {}
    merged = {
        key: _merge(member.child(key, members.get(key)), each, replaced)
        for key, each in (members_of(new) or {}).items()
    }
    # For a deque or a set, `members_of` gives nothing, so `merged` is empty and the items come straight from `new`.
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
