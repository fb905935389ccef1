"""Compares the interfaces of two workflow versions: inputs, result, messages, callbacks, queries and their types.

Version 2 adds a required input, so a service that starts the workflow as before is now refused. A change is *breaking*
like this if something that a caller could do with the old version no longer works: what it could *send* is refused, or
what it could *read* is gone. A deploy of a breaking change needs ``--breaking``. A type that no caller reaches may
change freely.

A `Unit` is a compiled `.rwf` workflow. Its tables are lists of rows:

    a signal, record or error   [name, fields, ...]
    an update                   [name, fields, result type]
    a query                     [name, type, ...]
    an enum                     [name, cases]; a case is [name, fields]
    a field                     [name, type, default]; the default is [value], or [] if there is none
    a type                      ["int"], ["list", item type], ["record", name], ...

`changed_messages` answers a narrower question: which signals and updates of the old version the new one may be unable
to read. It picks their changes by the text, which starts with its subject: ``signal approve: by was removed``.
"""

from __future__ import annotations

from itertools import starmap
from typing import TYPE_CHECKING, NamedTuple

from raftoral.lang.boundary import show

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.lang.ir import Node, Unit


class Difference(NamedTuple):
    """An addition, removal or change. ``breaks`` is true if it can break an existing caller."""

    text: str
    breaks: bool


def differences(old: Unit, new: Unit) -> list[Difference]:
    """Return the interface changes from ``old`` to ``new``, breaking changes first."""
    changes = starmap(Difference, _compare(old, new).items())
    return sorted(changes, key=lambda difference: (not difference.breaks, difference.text))


def moved_parameters(old: Unit, new: Unit) -> list[str]:
    """Describe each parameter of the input or of a message that has another position.

    That breaks a caller that passes its arguments as a list.
    """
    lists = [("input", old.inputs, new.inputs)]
    for noun, before, after in (
        ("signal", old.signals, new.signals),
        ("update", old.updates, new.updates),
    ):
        kept = {name: fields for name, fields, *_ in after}
        lists += [
            (f"{noun} {name}", fields, kept[name]) for name, fields, *_ in before if name in kept
        ]
    return [
        f"{owner}: {text}"
        for owner, before, after in lists
        for text in moved_names([*_by_name(before)], [*_by_name(after)])
    ]


def moved_names(old: Sequence[str], new: Sequence[str]) -> list[str]:
    """Describe each name that two lists of parameters have at different positions."""
    return [
        f"{name} has moved from position {at + 1} to {new.index(name) + 1}"
        for at, name in enumerate(old)
        if name in new and new.index(name) != at
    ]


def _compare(old: Unit, new: Unit) -> dict[str, bool]:
    """Return the text of each change, and whether it breaks."""
    sent, read = _Comparison(old, new, is_sent=True), _Comparison(old, new, is_sent=False)
    sent.fields("input", old.inputs, new.inputs)
    read.type("the result", old.output, new.output)
    for text in moved_parameters(old, new):
        sent.add(text, breaks=True)
    signals = sent.names("signal", old.signals, new.signals)
    for (name, fields, *_), (_, new_fields, *_) in signals:
        sent.fields(f"signal {name}", fields, new_fields)
    updates = sent.names("update", old.updates, new.updates)
    for (name, fields, result), (_, new_fields, new_result) in updates:
        sent.fields(f"update {name}", fields, new_fields)
        fits = read.fits(result, new_result)
        if result != new_result:
            read.add(f"update {name} has a different result type", breaks=not fits)
    # A caller sends the name of a query, and reads its value.
    for (name, kind, *_), (_, new_kind, *_) in sent.names("query", old.queries, new.queries):
        read.type(f"query {name}", kind, new_kind)
    # ``raises`` names the errors with which a run may fail. ``errors`` has the fields of those that are declared.
    errors, new_errors = dict(old.errors), dict(new.errors)
    for name in new.raises:
        if name not in old.raises:
            read.add(f"error {name} is new", breaks=False)
        elif name in errors and name in new_errors:
            read.fields(f"error {name}", errors[name], new_errors[name])
    # A caller completes a callback by sending its result.
    callbacks, new_callbacks = _callback_types(old), _callback_types(new)
    for name in callbacks.keys() & new_callbacks.keys():
        kinds, now = callbacks[name], new_callbacks[name]
        for text, kind in kinds.items():
            # If the name has the same types as before, compare each with itself. Otherwise it is not known which has
            # become which, so compare all pairs.
            for other in [now[text]] if now.keys() == kinds.keys() else now.values():
                sent.type(f"callback {name}", kind, other)
    changes = [*sent.finish().items(), *read.finish().items()]
    # Both directions may report the same text. Breaking entries come last, so they win.
    return dict(sorted(changes, key=lambda change: change[1]))


class _Comparison:
    """Compares the types that callers send (``is_sent``), or else those that they read."""

    def __init__(self, old: Unit, new: Unit, *, is_sent: bool) -> None:
        self._old, self._new = (dict([*unit.records, *unit.enums]) for unit in (old, new))
        self._is_sent = is_sent
        self._changes: dict[str, bool] = {}
        self._reached: list[tuple[str, str, str]] = []
        """The kind, the old name and the new name of each record and enum that callers reach."""

    def add(self, text: str, *, breaks: bool) -> None:
        self._changes[text] = breaks or self._changes.get(text, False)

    def names(self, noun: str, old: Node, new: Node) -> list[tuple[Node, Node]]:
        """Compare the names in two tables, and return the pairs of rows with the same name.

        A sender is broken by a name that is gone, and a reader by a new one, such as an enum case that it does not
        know.
        """
        before, after = _by_name(old), _by_name(new)
        for name in after.keys() - before.keys():
            self.add(f"{noun} {name} is new", breaks=not self._is_sent)
        for name in before.keys() - after.keys():
            self.add(f"{noun} {name} was removed", breaks=self._is_sent)
        return [(row, after[name]) for name, row in before.items() if name in after]

    def fields(self, owner: str, old: Node, new: Node) -> None:
        """Compare two lists of ``[name, type, default]``."""
        before, after = _by_name(old), _by_name(new)
        for name, row in after.items():
            _, kind, _ = row
            is_required = self._is_sent and _is_required(row)
            if name not in before:
                text = f"{owner}: {name} ({show(kind)}) is new"
                if _is_required(row):
                    text += " and required"
                self.add(text, breaks=is_required)
                continue
            _, old_kind, _ = before[name]
            self.type(f"{owner}: {name}", old_kind, kind)
            if is_required and not _is_required(before[name]):
                self.add(f"{owner}: {name} is now required", breaks=True)
        for name in before.keys() - after.keys():
            self.add(f"{owner}: {name} was removed", breaks=True)

    def type(self, subject: str, old: Node, new: Node) -> None:
        # Call it for equal types too: a record may have changed its fields, and `fits` notes it for `finish`.
        fits = self.fits(old, new)
        if old != new:
            self.add(f"{subject} changed from {show(old)} to {show(new)}", breaks=not fits)

    def fits(self, old: Node, new: Node) -> bool:
        """Return whether a change of type is safe, apart from its records and enums, which `finish` compares."""
        # Values flow from old callers to the new version, or from the new version to old readers.
        given, wanted = (old, new) if self._is_sent else (new, old)
        # `old[0]` is the kind of a type, and `old[1]` the name of a record or enum, or else the type of the items.
        if old[0] == new[0] and old[0] in ("record", "enum"):
            # Only the contents matter, so a record or an enum may be renamed.
            if (pair := (old[0], old[1], new[1])) not in self._reached:
                self._reached.append(pair)
            return True
        if old[0] == new[0] and old[0] in ("list", "map", "optional"):
            return self.fits(old[1], new[1])
        if wanted[0] == "optional":  # `T?` accepts what `T` accepts.
            return self.fits(old, new[1]) if self._is_sent else self.fits(old[1], new)
        # Money without a stated currency accepts any.
        if given[0] == "money" and wanted == ["money", None]:
            return True
        # A sender may pass any value as json.
        return bool(old == new) or (self._is_sent and new == ["json"])

    def finish(self) -> dict[str, bool]:
        """Compare the records and enums that were reached, and return all changes."""
        for kind, name, new_name in self._reached:  # The list grows meanwhile.
            old, new = self._old[name], self._new[new_name]
            if kind == "record":
                self.fields(f"record {name}", old, new)
                continue
            for (case, before), (_, after) in self.names(f"case of {name}", old, new):
                self.fields(f"case of {name} {case}", before, after)
        return self._changes


def _is_required(field: Node) -> bool:
    """Return whether a sender must give a field: it has no default, and its type is not optional."""
    _, kind, default = field
    return not default and kind[0] != "optional"


def changed_messages(old: Unit, new: Unit) -> list[tuple[str, str]]:
    """Return the noun and the name of each signal and update that is removed, or whose payload has a breaking change.

    The change may be in a record or an enum that the payload contains.
    """
    breaking = {each.text for each in differences(old, new) if each.breaks}
    # The question is whether a stored message can still be read. Its payload is a map, so positions do not matter.
    breaking.difference_update(moved_parameters(old, new))
    tables = _by_name([*old.records, *old.enums])
    names = []
    kept = {"signal": _by_name(new.signals), "update": _by_name(new.updates)}
    rows = [("signal", row) for row in old.signals] + [("update", row) for row in old.updates]
    for noun, (name, fields, *_) in rows:
        # Suppose that the signal `approve` has a field of the record `Person`. It is then broken by a change whose text
        # starts with "signal approve:" or "record Person:". Walk the nested lists of its fields to collect these
        # prefixes, and enter each record or enum once.
        prefixes, seen, todo = [f"{noun} {name}:"], set[str](), [fields]
        while todo:
            match todo.pop():
                case ["record" | "enum", str(kind)] if kind in tables.keys() - seen:
                    seen.add(kind)
                    prefixes += [f"record {kind}:", f"case of {kind} "]
                    _, fields_or_cases = tables[kind]
                    todo.append(fields_or_cases)
                case list(parts):
                    todo += parts
                case _:
                    pass
        if name not in kept[noun] or any(each.startswith((*prefixes,)) for each in breaking):
            names.append((noun, name))
    return names


def _callback_types(unit: Unit) -> dict[str, dict[str, Node]]:
    """Return the result types of each callback, by their text. Several blocks can declare one name."""
    kinds: dict[str, dict[str, Node]] = {}
    todo = [unit.body]
    while todo:
        match todo.pop():
            # The compiled body is nested lists too. This is the statement that opens a callback or an approval.
            case ["callback" | "approval", int(_slot), str(name), list(kind), _, _]:
                kinds.setdefault(name, {})[show(kind)] = kind
            case list(parts) if parts[:1] != ["const"]:  # A constant's data may look like code.
                todo += parts
            case _:
                pass
    return kinds


def _by_name(rows: Node) -> dict[str, Node]:
    return {row[0]: row for row in rows}
