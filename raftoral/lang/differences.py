"""Compares the interfaces of two workflow versions: inputs, result, messages, callbacks, queries and their types.

A change is breaking if something that a caller could do with the old version no longer works.

A `Unit` is a compiled workflow. Its tables are lists of rows: ``[name, fields]`` for signals and records, ``[name,
fields, result type]`` for updates, ``[name, type, ...]`` for queries and ``[name, cases]`` for enums.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftoral.lang.boundary import show

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.lang.ir import Node, Unit


class Difference(NamedTuple):
    """An addition, removal or change. ``breaks`` is true if it can break an existing caller."""

    text: str
    breaks: bool


def differences(old: Unit, new: Unit) -> list[Difference]:
    """Return the interface changes from ``old`` to ``new``, breaking changes first."""
    changes = [*_compare_fields("input", old.inputs, new.inputs)]
    if old.output != new.output:
        text = f"the result changed from {show(old.output)} to {show(new.output)}"
        changes.append(Difference(text, breaks=True))
    for noun, before, after in (
        ("signal", old.signals, new.signals),
        ("update", old.updates, new.updates),
    ):
        old_rows, new_rows = _by_name(before), _by_name(after)
        changes += _compare_names(noun, old_rows, new_rows)
        for name in old_rows.keys() & new_rows.keys():
            changes += _compare_fields(f"{noun} {name}", old_rows[name][1], new_rows[name][1])
            if noun == "update" and old_rows[name][2:] != new_rows[name][2:]:
                changes.append(
                    Difference(f"{noun} {name} has a different result type", breaks=True)
                )
    old_queries, new_queries = _by_name(old.queries), _by_name(new.queries)
    changes += _compare_names("query", old_queries, new_queries)
    changes += [
        Difference(
            f"query {name} changed from {show(old_queries[name][1])} to {show(new_queries[name][1])}",
            True,
        )
        for name in old_queries.keys() & new_queries.keys()
        if old_queries[name][1] != new_queries[name][1]
    ]
    changes += [
        Difference(f"error {name} is new", breaks=False)
        for name in new.raises
        if name not in old.raises
    ]
    callbacks, new_callbacks = _callback_types(old), _callback_types(new)
    changes += [
        Difference(f"callback {name} changed from {kinds} to {new_callbacks[name]}", breaks=True)
        for name, kinds in callbacks.items()
        if new_callbacks.get(name, kinds) != kinds
    ]
    records, new_rows = _by_name(old.records), _by_name(new.records)
    for name in records.keys() & new_rows.keys():
        changes += _compare_fields(f"record {name}", records[name][1], new_rows[name][1])
    enums, new_rows = _by_name(old.enums), _by_name(new.enums)
    for name in enums.keys() & new_rows.keys():
        cases, cases_now = _by_name(enums[name][1]), _by_name(new_rows[name][1])
        changes += _compare_names(f"case of {name}", cases, cases_now)
    return sorted(changes, key=lambda difference: (not difference.breaks, difference.text))


def changed_messages(old: Unit, new: Unit) -> list[tuple[str, str]]:
    """Return the noun and the name of each signal and update that is removed, or whose payload has a breaking change.

    That may be in a record or an enum inside it.
    """
    breaking = {each.text for each in differences(old, new) if each.breaks}
    tables = _by_name([*old.records, *old.enums])
    names = []
    kept = {"signal": _by_name(new.signals), "update": _by_name(new.updates)}
    rows = [("signal", row) for row in old.signals] + [("update", row) for row in old.updates]
    for noun, (name, fields, *_) in rows:
        prefixes, seen, todo = [f"{noun} {name}:"], set[str](), [fields]
        while todo:
            match todo.pop():
                case ["record" | "enum", str(kind)] if kind in tables.keys() - seen:
                    seen.add(kind)
                    prefixes += [f"record {kind}:", f"case of {kind} "]
                    todo.append(tables[kind][1])
                case list(parts):
                    todo += parts
                case _:
                    pass
        if name not in kept[noun] or any(each.startswith((*prefixes,)) for each in breaking):
            names.append((noun, name))
    return names


def _callback_types(unit: Unit) -> dict[str, str]:
    """Return the result type of each callback as text. Several blocks can declare one name."""
    kinds: dict[str, set[str]] = {}
    todo = [unit.body]
    while todo:
        match todo.pop():
            case ["callback", int(), str(name), list(kind), _, _]:
                kinds.setdefault(name, set()).add(show(kind))
            case list(parts) if parts[:1] != ["const"]:
                todo += parts
            case _:
                pass
    return {name: " or ".join(sorted(each)) for name, each in kinds.items()}


def _by_name(rows: Node) -> dict[str, Node]:
    return {row[0]: row for row in rows}


def _compare_names(noun: str, old: dict[str, Node], new: dict[str, Node]) -> Iterator[Difference]:
    yield from (
        Difference(f"{noun} {name} is new", breaks=False) for name in new.keys() - old.keys()
    )
    yield from (
        Difference(f"{noun} {name} was removed", breaks=True) for name in old.keys() - new.keys()
    )


def _compare_fields(owner: str, old: Node, new: Node) -> Iterator[Difference]:
    """Yield the differences between two lists of ``[name, type, default]``."""
    old_rows, new_rows = _by_name(old), _by_name(new)
    for name, (_, kind, default) in new_rows.items():
        if name not in old_rows:
            is_required = not default and kind[0] != "optional"
            text = f"{owner}: {name} ({show(kind)}) is new"
            yield Difference(text + (" and required" if is_required else ""), is_required)
        elif old_rows[name][1] != kind:
            yield Difference(
                f"{owner}: {name} changed from {show(old_rows[name][1])} to {show(kind)}",
                breaks=True,
            )
    for name in old_rows.keys() - new_rows.keys():
        yield Difference(f"{owner}: {name} was removed", breaks=True)
