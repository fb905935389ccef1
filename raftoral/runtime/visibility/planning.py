"""Chooses the index ranges to scan for a filter.

Runs are indexed by start time in several *facets*: one for each status, workflow, label, parent and checkpoint value.
Take ``workflow == "order" and status == "failed" and age < 2h``. Testing every stored run would read millions. The plan
is one range instead: the last two hours of the facet of failed runs, which is probably smaller than that of orders. A
filter with ``or`` has several *alternatives*, and each gets its own ranges.

A plan may include runs that do not match, because every candidate is tested afterwards. It must never omit a matching
run.

A *checkpoint* (a *cell* in the code) is a replicated workflow variable. In an encrypted cluster, its index holds keyed
digests of the values, which ``sealer`` computes.
"""

from __future__ import annotations

from datetime import datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import pack
from raftoral.errors import InvalidInput, RaftoralError
from raftoral.ids import RunId
from raftoral.machines import keyspace
from raftoral.machines.records import parent_index, runs, search
from raftoral.machines.runs.listing import Range
from raftoral.runtime.visibility.attributes import with_trailing_zeros
from raftoral.runtime.visibility.filters import CELL, LABEL, Condition, parse_instant
from raftoral.values import Money, instant_of, millis_of

if TYPE_CHECKING:
    from raftoral.machines.runs.listing import Filter
    from raftoral.runtime.base.sealing import Sealer
    from raftoral.runtime.visibility.filters import Where

FACETS_MAX: Final = 2_000
"""A checkpoint's index is used only if the requested values have at most this many stored forms."""

_NEVER: Final = 2**63
"""The end of a period that has none."""
_WITH_ERROR: Final = frozenset(runs.ENDED) - {runs.COMPLETED}
"""The statuses in which a run can have an error."""
_WITH_STEP: Final = frozenset((*runs.LIVE, runs.FAILED))
"""The statuses in which a run can have a current or failed step."""


def sources(
    run_filter: Filter, where: Where, now: int, sealer: Sealer | None, *, by_parent: bool = False
) -> list[Range | RunId]:
    """Return index ranges and run ids that cover all matching runs. Pass ``sealer`` in an encrypted cluster.

    ``run_filter`` has the request's simple criteria, and ``where`` its filter expression. ``by_parent`` is whether the
    index by parent is complete; a group from an earlier release may still be filling it.
    """
    # A `Condition` is (field, operator, values), and `a == b` is written as `a in [b]`. The simple criteria apply to
    # every alternative.
    simple = [
        Condition(field, op, [value])
        for field, op, value in (
            ("status", "in", run_filter.status),
            ("workflow", "in", run_filter.name),
            ("started", ">=", run_filter.started_from),
            ("started", "<", run_filter.started_before),
        )
        if value is not None
    ]
    # The keys are the sources. Two alternatives may need the same one, which is then scanned once.
    chosen: dict[Range | RunId, None] = {}
    for conditions in where.alternatives:
        chosen |= dict.fromkeys(_narrowest(simple + conditions, now, sealer, by_parent))
        # If one alternative needs all runs, or the ranges are too many, one scan of the simple criteria serves all.
        if Range(keyspace.EVERYTHING) in chosen or len(chosen) > FACETS_MAX:
            return [run_filter.range()]
    return [*chosen]


def _narrowest(
    conditions: list[Condition], now: int, sealer: Sealer | None, by_parent: bool
) -> list[Range] | list[RunId]:
    """Return the narrowest sources that cover the runs that meet all ``conditions``."""
    # A run that is asked for by its id is read directly, without an index.
    if (ids := _allowed_values(conditions, "id")) is not None:
        return [RunId(each) for each in sorted(ids)]
    start, end = _period(conditions, now)
    # The conditions on the time contradict each other, so no run can match.
    if start >= end:
        return []
    # A `Range` is a facet with bounds on the start time. None stands for no bound.
    lower = start or None
    upper = None if end == _NEVER else end
    return [Range(facet, lower, upper) for facet in _facets(conditions, sealer, by_parent)]


def _allowed_values(conditions: list[Condition], field: str) -> set[str] | None:
    """Return the strings that a field may equal, or None if it is unconstrained."""
    sets = [{*each.values} for each in conditions if (each.field, each.op) == (field, "in")]
    return set.intersection(*sets) if sets else None


def _period(conditions: list[Condition], now: int) -> tuple[int, int]:
    """Return the half-open range of start times, in milliseconds, that a matching run can have."""
    start, end = 0, _NEVER
    for field, op, values in conditions:
        if field not in ("started", "age") or not values:
            continue
        times = [now - millis_of(each) for each in values] if field == "age" else values
        # An age runs the other way: at 12:00, `age < 2h` means `started > 10:00`. The operator `in` gives both bounds,
        # the earliest and the latest of its times. `<` is treated as `<=`, and `>` as `>=`, which only adds candidates.
        later_than, earlier_than = ("<", ">") if field == "age" else (">", "<")
        if op == "in" or op.startswith(later_than):
            start = max(start, min(times))
        if op == "in" or op.startswith(earlier_than):
            end = min(end, max(times) + 1)
    return start, end


def _facets(conditions: list[Condition], sealer: Sealer | None, by_parent: bool) -> list[bytes]:
    """Return the facets to scan. Prefers a checkpoint, then a parent, a label, rare statuses, and workflows."""
    if (of_cell := _fewest_cell_facets(conditions, sealer)) is not None:
        return of_cell
    # Runs with a step that waits for an operator have a facet of their own.
    if Condition("held", "in", [True]) in conditions:
        return [keyspace.facet("held", "")]
    parents = _allowed_values(conditions, "parent")
    # `parent == ""` asks for the runs that have no parent, and the index by parent does not list those.
    if by_parent and parents is not None and "" not in parents:
        return [parent_index.facet(each) for each in sorted(parents)]
    for field, op, values in conditions:
        # A field such as `labels.region` names a label. A matching run meets every condition, so the first one on a
        # label is enough.
        if op == "in" and field.startswith(LABEL):
            return [runs.label_facet(field.removeprefix(LABEL), each) for each in values]
    statuses = _possible_statuses(conditions)
    names = _allowed_values(conditions, "workflow")
    # Prefer the statuses, unless they include "completed" and a workflow is named. Usually most stored runs have
    # completed, so that status narrows less than a workflow does.
    if statuses is not None and (names is None or runs.COMPLETED not in statuses):
        return [keyspace.facet("status", each) for each in sorted(statuses)]
    if names is not None:
        return [keyspace.facet("name", each) for each in sorted(names)]
    return [keyspace.EVERYTHING]


def _fewest_cell_facets(conditions: list[Condition], sealer: Sealer | None) -> list[bytes] | None:
    """Return the facets of the condition on a checkpoint that needs the fewest; None if no index is usable."""
    # A field such as `cells.total` names a checkpoint. Its index finds only equal values, so only `in` can use it.
    of_cells = [
        _cell_facets(field.removeprefix(CELL), values, sealer)
        for field, op, values in conditions
        if op == "in" and field.startswith(CELL)
    ]
    usable = [each for each in of_cells if each is not None and len(each) <= FACETS_MAX]
    return min(usable, key=len, default=None)


def _possible_statuses(conditions: list[Condition]) -> set[Any] | None:
    """Return the statuses that the conditions allow, also by asking for an error or a step; None for any."""
    statuses = _allowed_values(conditions, "status")
    for field, op, values in conditions:
        # `step == "charge"` needs a run that is at a step. But `step == ""` matches the runs without one, so it rules
        # out no status.
        needs_step = field == "step" and op == "in" and all(values)
        # A run without an error meets no condition on `error`, whatever the operator.
        needs_error = field == "error"
        if needs_error or needs_step:
            possible = _WITH_ERROR if needs_error else _WITH_STEP
            statuses = {*possible} if statuses is None else statuses & possible
    return statuses


def _cell_facets(path: str, values: list[Any], sealer: Sealer | None) -> list[bytes] | None:
    """Return the facets of the runs whose checkpoint equals one of ``values``; None if the index is unusable."""
    # `path` is the checkpoint's name. Those in `plain_cells` are exempt from encryption.
    is_encrypted = sealer is not None and path not in sealer.plain_cells
    try:
        packed = [
            pack(form, floats=True)
            for value in values
            for form in _stored_forms(value, is_encrypted=is_encrypted)
        ]
    # The stored forms of a value cannot be listed or packed, so the index might miss a run.
    except RaftoralError, ArithmeticError:
        return None
    # In an encrypted cluster, look for both the plain forms and their digests (`bare`), since the index may have
    # either. A run from before encryption was enabled has plain values. And a checkpoint that is exempt today may have
    # been set before its exemption.
    digests = [] if sealer is None else map(sealer.bare, packed)
    return [search.facet(path, data) for data in (*packed, *digests)]


def _stored_forms(value: Any, *, is_encrypted: bool) -> list[Any]:
    """Return every stored value that equals a literal, because an index compares only bytes.

    For 5, those are the integer, the float, and the decimals 5, 5.0, 5.00 and so on. Raises `InvalidInput` if they
    cannot be enumerated. ``is_encrypted`` is whether the checkpoint is encrypted.
    """
    match value:
        # A `bool` is an `int` in Python, but must not get the forms of a number.
        case bool():
            return [value]
        case str() | datetime():
            if (millis := parse_instant(value)) is None:
                return [value]
            # The literal is a time, such as "2025-03-01T10:00:00Z", and may be stored as that text or as an instant. A
            # plain instant is indexed in whole milliseconds, so one form finds it. But a digest covers the microseconds
            # too, which would take a thousand forms.
            if is_encrypted:
                raise InvalidInput("this value is not indexed")
            return [value, instant_of(millis)]
        case Money(amount, currency):
            return [Money(each, currency) for each in with_trailing_zeros(amount)]
        case int() | Decimal():
            forms: list[Any] = [*with_trailing_zeros(Decimal(value)), float(value)]
            if value == int(value):
                forms.append(int(value))
            return forms
        case _:
            raise InvalidInput("this value is not indexed")
