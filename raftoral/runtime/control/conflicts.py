"""Compares a refused start or update with the earlier one that has its id.

A caller starts order-7 with ``Order(total=5, coupon="MAY")``. The release that added `coupon` is rolled back, and the
caller repeats the start, which then has ``Order(total=5)``. The run's Raft group compares digests of the inputs, and
raises `RunConflict`. But the caller has only repeated itself, and should join the run.

So after such a refusal, `raftoral.runtime.handlers` has this module read the first value from the history. A request
*repeats* the earlier one if the two differ only in these ways:

- It lacks fields that its classes have lost. The classes must show that, since a field that may be `msgspec.UNSET` is
  also absent from a request that merely omits it.
- Its decimals have other trailing zeros, such as 5.0 and 5.00.
- For a start: the current classes would store the first input as they store this one.

If a start really differs, its error gets the names of the fields that do. In the code, ``stored`` is the first
request's value, and ``now`` is the new one in the same stored form.
"""

from __future__ import annotations

from contextlib import suppress
from copy import copy
from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import unpack_trusted
from raftoral.convert.hints import hints_of, parts_of
from raftoral.convert.layouts import declared_types, layout_of
from raftoral.convert.missing_fields import lacked_fields
from raftoral.errors import RaftoralError
from raftoral.ids import RunId
from raftoral.replay.display.text import visible
from raftoral.replay.history import RunStarted, UpdateAccepted, UpdateAnswered, decode
from raftoral.values import Money
from raftoral.values.tagged import is_equivalent, normalize

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.errors import RunConflict
    from raftoral.interface.operations.runs import Start, Update
    from raftoral.runtime.control.starts import Starts
    from raftoral.runtime.history.histories import Histories
    from raftoral.values import Value

FIELDS_MAX: Final = 5
"""How many of the differing fields an error names."""
_UNROUNDED: Final = Context(prec=MAX_PREC, Emax=MAX_EMAX, Emin=MIN_EMIN)
"""A context for decimals in which removing trailing zeros rounds off no other digit."""


async def is_repeated_start(
    error: RunConflict, starts: Starts, histories: Histories, op: Start, given: object
) -> bool:
    """Return whether a refused start repeats the run's first input. False if that input cannot be read.

    ``given`` is the new input. The names of the fields that differ are added to ``error``, marked as data of the run,
    so that they can be hidden from a caller who may not see that.
    """
    run_id, name = op.id or "", op.workflow
    with suppress(RaftoralError):
        group = await starts.routing.find_group(RunId(run_id))
        page = await histories.public_page(group, RunId(run_id), generation=0, position=0)
        # A run's histories are numbered by *generation*, and only the first, 0, has the original input. If that one has
        # expired, the page is from a later generation.
        started = decode(page.events[0]) if page.events and not page.generation else None
        if isinstance(started, RunStarted) and started.name == name:
            # Convert the new input to the form in which the run's version would store it.
            command = await starts.command(
                RunId(run_id), name, started.version, given, parameters=op.parameters
            )
            now = unpack_trusted(command.input)
            # `is_other` says whether the inputs differ at all. If they do not, the group has refused the start for
            # another reason than its input, and the last comparison below must not overrule that. `normalize` removes
            # what does not count as a difference, such as the names of classes and the order of keys.
            is_other = any(_differences("input", normalize(started.input), normalize(now)))
            now, stored = _trim_zeros(now), _trim_zeros(started.input)
            fields = _differences("input", normalize(stored), normalize(now))
            if named := ", ".join(visible(each[:200]) for each in islice(fields, FIELDS_MAX)):
                # Append this to the error's message, marked as data of the run.
                error.quoting(f"this start differs in {named}")
            # The types of the workflow's parameters and result, if this node has its function.
            code = starts.loader.local_workflow(name, started.version)
            declared = hints_of(code.function).values() if code else ()
            if _lacks_only_lost_fields(now, stored, [*declared, *_classes_of(given)]):
                return True
            # The last case: the current classes may store the same input differently, such as 2.0 for 2. So convert the
            # first input again, and compare the result with the new one.
            first = await starts.command(RunId(run_id), name, started.version, started.input)
            return is_other and is_equivalent(now, _trim_zeros(unpack_trusted(first.input)))
    return False


async def repeated_payload(starts: Starts, histories: Histories, update: Update) -> Value:
    """Return the stored payload that a refused update repeats; None if the run's history has none."""
    with suppress(RaftoralError):
        now = _trim_zeros(await starts.to_portable(update.payload, update.update))
        history = await histories.history(update.run_id, local=False)
        # A fast path: decode only the events whose bytes contain the id.
        update_id = (update.id or "").encode()
        for event in (decode(data) for data in history.events if update_id in data):
            if isinstance(event, UpdateAnswered | UpdateAccepted) and event.update_id == update.id:
                stored = _trim_zeros(event.value)
                # Collect the classes that the payload may have: those that the workflow declares for this update, if
                # this node has its code, and those of the caller's objects.
                mailboxes = starts.loader.registry.mailboxes.get((history.name, history.version))
                declared = mailboxes.accepted("update").kinds if mailboxes else {}
                kinds = [*declared.get(update.update, ()), *_classes_of(update.payload)]
                if is_equivalent(now, stored) or _lacks_only_lost_fields(now, stored, kinds):
                    return event.value
                return None
    return None


def _classes_of(given: object) -> set[type]:
    """Return the classes of a request's objects, for a node that lacks the workflow's code."""
    if isinstance(given, dict):
        given = [*given.values()]
    return {type(given), *map(type, given if isinstance(given, list | tuple) else ())}


def _lacks_only_lost_fields(value: Value, stored: Value, kinds: list[Any]) -> bool:
    """Return whether ``value`` is ``stored`` without some fields that the classes in ``kinds`` cannot omit."""
    # A stored object has a *tag* that names its class. ``lacked`` has a ``(tag, field)`` for each field that only
    # ``stored`` has.
    if not (lacked := lacked_fields(value, stored)):
        return False
    # Find the classes inside those types, such as `Item` in `list[Item]`. A class's layout describes its stored fields.
    nested = (each for kind in kinds for each in parts_of(kind, declared_types))
    layouts = [*filter(None, (layout_of(each) for each in nested if isinstance(each, type)))]
    # The fields that an object may omit although its class has them.
    optional = {(each.tag, name) for each in layouts for name in each.optional_keys()}
    known = {each.tag for each in layouts}
    # Without the class of a tag, this node cannot tell whether the field is lost or was only omitted.
    return all(tag in known for tag, _ in lacked) and optional.isdisjoint(lacked)


def _trim_zeros(value: Any) -> Any:
    """Return a copy of a stored value whose decimals have no trailing zeros. Its containers keep their tags."""
    if isinstance(value, Decimal):
        # The `or` turns -0 into 0.
        return value.normalize(_UNROUNDED) or Decimal(0)
    if isinstance(value, Money):
        return Money(_trim_zeros(value.amount), value.currency)
    if isinstance(value, dict | list):
        value = copy(value)
        for key in value if isinstance(value, dict) else range(len(value)):
            value[key] = _trim_zeros(value[key])
    return value


def _differences(path: str, old: Any, new: Any) -> Iterator[str]:
    """Yield the paths at which two plain values differ, such as ``input.items[2].price``."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key in old | new:
            # `...` stands for a missing key, which differs from a key with None.
            yield from _differences(f"{path}.{key}", old.get(key, ...), new.get(key, ...))
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, pair in enumerate(zip(old, new, strict=True)):
            yield from _differences(f"{path}[{index}]", *pair)
    # Compare the texts, since 2 == 2.0 and True == 1.
    elif repr(old) != repr(new):
        yield path
