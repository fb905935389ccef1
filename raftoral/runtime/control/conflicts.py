"""Compares a refused start or update with the earlier one that has its id.

A caller starts order-7 with ``Order(total=5, coupon="MAY")``. The release that added `coupon` is rolled back, and the
caller repeats the start, which then has ``Order(total=5)``. The run's Raft group compares digests of the inputs, and
raises `RunConflict`. But the caller has only repeated itself, and should join the run.

So after such a refusal, `raftoral.runtime.handlers` has this module read the first value from the history. A request
*repeats* the earlier one if the two differ only in these ways:

- It lacks fields that its classes no longer have, like `coupon`. If `Order` still has `coupon` as a field that may be
  left out (`msgspec.UNSET`), the caller has omitted it on purpose, and the request is another one.
- Its decimals have other trailing zeros, such as 5.0 and 5.00.
- For a start: a field has changed its type, as from int to float, so the same input is stored as 2.0 instead of 2.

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
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.control.starts import Starts
    from raftoral.runtime.history.histories import Histories
    from raftoral.values import Value

FIELDS_MAX: Final = 5
"""How many of the differing fields an error names."""
_PATH_LENGTH_MAX: Final = 200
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
        started = await first_event(starts.routing, histories, RunId(run_id))
        if started is None or started.name != name:
            return False
        # Build the command that would start the run on its version, only to get the new input in its stored form.
        command = await starts.command(
            RunId(run_id), name, started.version, given, parameters=op.parameters
        )
        now = unpack_trusted(command.input)
        inputs_differ = any(_differing_fields(started.input, now))
        now, stored = _trim_zeros(now), _trim_zeros(started.input)
        _add_to_message(error, _differing_fields(stored, now))

        kinds = _input_types(starts, name, started.version, given)
        if _lacks_only_lost_fields(now, stored, kinds):
            return True

        # Suppose that `total` was an int and has become a float. The first start has stored 2, and this one has 2.0. So
        # convert the first input with the current classes too, and compare again. Inputs that were equal all along do
        # not count: the group has then refused the start for another reason, which must not be overruled.
        first = await starts.command(RunId(run_id), name, started.version, started.input)
        return inputs_differ and is_equivalent(now, _trim_zeros(unpack_trusted(first.input)))
    return False


async def first_event(routing: Routing, histories: Histories, run_id: RunId) -> RunStarted | None:
    """Return the event that has a run's original input; None if that is no longer stored.

    A run begins a new history when it is retried, for example. Its histories are numbered by *generation*, from 0.
    """
    group = await routing.find_group(run_id)
    page = await histories.public_page(group, run_id, generation=0, position=0)
    # If the first history has expired, the page is from a later one, which may have another input.
    if not page.events or page.generation:
        return None
    event = decode(page.events[0])
    return event if isinstance(event, RunStarted) else None


def _differing_fields(stored: Value, now: Value) -> Iterator[str]:
    """Return the paths at which two inputs differ, apart from the names of classes and the order of keys."""
    return _differences("input", normalize(stored), normalize(now))


def _add_to_message(error: RunConflict, fields: Iterator[str]) -> None:
    """Append the first few ``fields`` to an error's message, marked as data of the run."""
    shown = (visible(each[:_PATH_LENGTH_MAX]) for each in islice(fields, FIELDS_MAX))
    if named := ", ".join(shown):
        error.quoting(f"this start differs in {named}")


async def repeated_payload(starts: Starts, histories: Histories, update: Update) -> Value:
    """Return the stored payload that a refused update repeats; None if the run's history has none."""
    with suppress(RaftoralError):
        now = _trim_zeros(await starts.to_portable(update.payload, update.update))
        history = await histories.history(update.run_id, local=False)
        # A fast path: decode only the events whose bytes contain the id.
        update_id = (update.id or "").encode()
        for event in (decode(data) for data in history.events if update_id in data):
            # An event of either kind has the payload with which the update was first sent.
            if isinstance(event, UpdateAnswered | UpdateAccepted) and event.update_id == update.id:
                stored = _trim_zeros(event.value)
                kinds = _payload_types(starts, history.name, history.version, update)
                if is_equivalent(now, stored) or _lacks_only_lost_fields(now, stored, kinds):
                    return event.value
                return None
    return None


def _input_types(starts: Starts, workflow: str, version: int, given: object) -> list[Any]:
    """Return the types in a workflow's annotations, if this node has its code, and those of the ``given`` input."""
    code = starts.loader.local_workflow(workflow, version)
    declared = hints_of(code.function).values() if code else ()
    return [*declared, *_classes_of(given)]


def _payload_types(starts: Starts, workflow: str, version: int, update: Update) -> list[Any]:
    """Return the types that a workflow declares for an update, if this node has its code, and the payload's own."""
    mailboxes = starts.loader.registry.mailboxes.get((workflow, version))
    types_by_update = mailboxes.accepted("update").kinds if mailboxes else {}
    return [*types_by_update.get(update.update, ()), *_classes_of(update.payload)]


def _classes_of(given: object) -> set[type]:
    """Return the classes of a request's objects, for a node that lacks the workflow's code."""
    if isinstance(given, dict):
        given = [*given.values()]
    # The class of the value itself, and those of its items if it has several, such as a call's arguments.
    return {type(given), *map(type, given if isinstance(given, list | tuple) else ())}


def _lacks_only_lost_fields(value: Value, stored: Value, kinds: list[Any]) -> bool:
    """Return whether ``value`` is ``stored`` without some fields that the classes in ``kinds`` cannot omit."""
    # A stored object has a *tag* that names its class. In the module's example, `lacked` has one pair: the tag of
    # `Order`, and "coupon". It is empty if the values differ in any other way, or not at all.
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
