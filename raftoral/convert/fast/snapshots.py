"""Take a value apart once, into containers that nothing else refers to.

An activity returns an order of 50 items, and its workflow needs the order's bytes, a check of its type and a copy.
The general path walks the order for each. Here one walk copies its lists, its dicts and the fields of its objects.
Where something is not plain data, it puts the *form* that msgspec packs, and notes what belongs there in the copy.
So the same containers are first packed, and then become the copy.

For ``{"at": date(2026, 1, 31), "n": 1}``, the steps are:

    the walk    root = [{"at": (MARK, "$date", "2026-01-31"), "n": 1}]    copies = [(that dict, "at", the date)]
    `pack`      msgspec packs that dict
    `copy`      root = [{"at": date(2026, 1, 31), "n": 1}]

The *general path* is the rest of `raftoral.convert`, which defines the result. A snapshot leaves an unusual part to it,
or raises to *decline* the whole value. Its *purpose* says whether the bytes are `STORED` in a history with tags for
their classes, `COMPARED` with a recorded call, `PLAIN` data without tags, or not needed (`COPIED`).

The purposes are numbers, and ``purpose >= PLAIN`` means `PLAIN` or its stricter variant, `WITHOUT_FLOATS`.

The walk is compiled once for each declared type. A `Shape` lists the classes that the type allows, each with a *member*
that describes its content. A `_Table` has a function for each of these classes, its `Take`. To *take* a value is to
check it, to put its form into the parent container, and to note its copy. An *atom* is an immutable value, like a date.

A `Record` describes a class of objects, such as a dataclass. An object's *row* is a dict of its fields. Its *marks* are
a byte for each field, which says whether the field holds its default (`IMPLIED`), or was left unset in a model.

msgspec can crash the process if a list shrinks while Python code runs inside it, such as a hook or a time zone's
method. So it gets no hook, and only containers whose items have been checked.
"""

from __future__ import annotations

from collections import defaultdict, deque
from functools import partial
from itertools import chain, repeat
from math import isfinite
from operator import setitem
from typing import TYPE_CHECKING, Any, Final

from raftoral.caches import is_permanent
from raftoral.codec import ITEMS_MAX
from raftoral.convert import sizes
from raftoral.convert.classes import cached, cached_by_type
from raftoral.convert.exact import are_plain
from raftoral.convert.fast import forms
from raftoral.convert.fast.forms import (
    COMPARED,
    COPIED,
    DEPTH_MAX,
    PLAIN,
    STORED,
    WITHOUT_FLOATS,
    Declined,
)
from raftoral.convert.fast.records import Record, record_of
from raftoral.convert.fast.shapes import (
    ANY,
    SCALARS,
    UNTYPED,
    Fields,
    Shape,
    enum_members,
    field_shapes,
    is_uuid,
    shape_of,
    tag_of,
)
from raftoral.convert.hints import UNRESOLVED
from raftoral.convert.layouts import is_default
from raftoral.values import INT_MAX, INT_MIN, wire
from raftoral.values.tagged import IMPLIED
from raftoral.values.wire import MARK

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    type Take = Callable[[Any, Any, Any, Snapshot, int], None]
    """Takes a value, its container in the snapshot, its key there, the snapshot and the depth. It raises to decline."""

_ONLY_STR: Final = frozenset({str})
_MANY: Final = 8
"""From this length on, a list of one class is faster to take by columns."""


class Snapshot:
    """The private form of some values, for one of the purposes in `forms`. Raises if they need the general path."""

    __slots__ = (
        "_is_measured",
        "_values",
        "copies",
        "has_shared_parts",
        "is_copyable",
        "is_read_back",
        "omissions",
        "purpose",
        "root",
        "seen",
    )

    def __init__(self, values: Sequence[Any], purpose: int, kind: Any = UNRESOLVED) -> None:
        """Each value must be of the type ``kind`` as it is. Without one, it is taken by its own classes."""
        self.purpose, self._values, self._is_measured = purpose, values, False
        self.has_shared_parts = False
        """Whether the values refer to something mutable twice. `copy` separates it, as the stored form does."""
        self.is_copyable = True
        """Whether `copy` gives what `deepcopy` would, which then runs none of the application's code."""
        self.is_read_back = True
        """Whether `copy` gives what a replay reads from the stored form."""
        self.seen: set[int] = set()
        """The ids of the containers and objects that the walk has met."""
        self.copies: list[tuple[Any, Any, Any]] = []
        """A container, a key, and what replaces the form there."""
        self.omissions: list[Callable[[], None]] = []
        """Each removes fields that hold their defaults from a form."""
        self.root = [*values]
        table = _root_table(kind)
        for at, each in enumerate(values):
            if take := table.by_class.get(type(each), table.other):
                take(each, self.root, at, self, 0)

    def pack(self, form: Any) -> bytes:
        """Pack a form that consists of the items of ``root``."""
        is_sorted = self.purpose != STORED
        if (data := wire.pack_within(form, len(self.seen), is_sorted=is_sorted)) is not None:
            return data
        # The bytes have outgrown a bounded buffer. The value may refer to one long text very many times, so check its
        # size before packing without a bound.
        self.measure()
        return (wire.pack_sorted if is_sorted else wire.pack)(form)

    def copy(self) -> list[Any]:
        """Return copies of the values. This gives the containers away, so call it last, and once."""
        for container, key, copy in self.copies:
            container[key] = copy
        return self.root

    def settle(self, container: Any, start: int) -> Any:
        """Return a container's form, and turn the container into the copy at once.

        That is needed if the copy cannot be changed later, as a tuple cannot. The container's entries in ``copies``
        begin at ``start``.
        """
        form = container.copy()
        for holder, key, copy in self.copies[start:]:
            if holder is container:
                container[key] = copy
        return form

    def meet_again(self) -> None:
        """Note a shared part, and check the size: a part is copied for each reference, so the copy may be huge."""
        self.has_shared_parts = True
        self.measure()

    def meet_all(self, values: Sequence[Any]) -> bool:
        """Note some mutable parts, and return whether none is shared.

        After False, the caller takes them one by one, and each then counts as shared.
        """
        count = len(self.seen) + len(values)
        self.seen.update(map(id, values))
        return len(self.seen) == count

    def measure(self) -> None:
        """Raise if the values are far too large, or contain themselves."""
        if not self._is_measured:
            # A comparison ignores the *hidden* fields, which Pydantic excludes from its dumps.
            sizes.check_size([*self._values], with_hidden=self.purpose != COMPARED)
            self._is_measured = True


class _Table:
    """The `Take` for each class at one place of a value; None for a class that needs nothing. Others get ``other``.

    A *place* is, for example, one field of a class, or the items of one list. ``of_lists`` is the table of the items of
    a list at that place. ``text``, ``integer`` and ``number`` are `str`, `int` and `float` if the place allows all
    values of that class, and otherwise None. So ``type(value) is text`` tests both the value and the place.
    """

    __slots__ = ("by_class", "integer", "number", "of_lists", "other", "shape", "text")

    def __init__(self, shape: Shape) -> None:
        self.shape = shape
        self.text, self.integer, self.number = shape.text, shape.integer, shape.number
        self.by_class: dict[type, Take | None] = {}
        self.other = _by_own_class(self, shape) if shape.kind is Any else _general(shape)
        # The table for the items of each container class. The shape of `Any` is its own member, since its lists hold
        # anything again.
        inner = {
            own: self if member is shape else _table_of(member)
            for own, member in shape.members.items()
            if isinstance(member, Shape)
        }
        self.of_lists = inner.get(list)
        for own, member in shape.members.items():
            self.by_class[own] = _take_member(own, inner.get(own, member), _general(shape))


@cached_by_type
def _root_table(kind: Any) -> _Table:
    return _table_of(UNTYPED if kind is UNRESOLVED else shape_of(kind))


def _table_of(shape: Shape) -> _Table:
    """Return a table for a shape. The shapes that allow anything occur everywhere, and share theirs."""
    return _shared_table(shape) if shape.kind is Any else _Table(shape)


_shared_table: Final = cached(_Table)


def _take_member(own: Any, member: Any, general: Take) -> Take | None:
    """Return the `Take` for the class ``own``, or None if its values need nothing.

    ``member`` is a `Record` for an object, `Fields` for a `TypedDict`, the table of a container's items, the allowed
    values of a `Literal` or an enum, or None if any value of the class is allowed.
    """
    if isinstance(member, Record):
        return _take_typed_object(member)
    if isinstance(member, Fields):
        return _take_typed_dict(member, general)
    if isinstance(member, _Table):
        if own is dict:
            return _take_map(_items_taker(member), general)
        return _take_list(member) if own is list else _take_tuple(member)
    if own in SCALARS and member is not None:
        # A `Literal`. An integer beyond 64 bits is not its own form, so it is left out, and takes the general path.
        return _take_choice({it for it in member if own is not int or are_plain([it])}, general)
    # A huge `int` and a `float` that is not finite have other forms, so numbers are checked like atoms.
    needs_no_check = own in SCALARS - {int, float}
    return None if needs_no_check else _take_atom(own, member, general)


def _by_own_class(table: _Table, shape: Shape) -> Take:
    """Return the `Take` for the classes that the table of an `Any` or undeclared place does not list.

    Such a place can hold any class, so the `Take` for each is chosen when the walk first meets it.
    """
    general = _general(shape)

    @cached
    def choose(own: Any) -> Take:
        # `UNTYPED` means that no type was declared. Only there do enums and objects get a shortcut; under a declared
        # `Any` they take the general path.
        if is_uuid(own) or (shape is UNTYPED and enum_members(own)):
            return _take_atom(own, enum_members(own) or None, general)
        if shape is UNTYPED and (record := record_of(own)):
            return _take_object(record, _items_taker(table), general)
        return general

    def take(value: Any, parent: Any, key: Any, snapshot: Snapshot, depth: int) -> None:
        chosen = choose(own := type(value))
        # A table outlives the call, and must not keep alive a class that a function has defined.
        if is_lasting(own):
            table.by_class[own] = chosen
        chosen(value, parent, key, snapshot, depth)

    is_lasting = cached(is_permanent)
    return take


# ------------------------------------------------------------------ atoms
def _general(shape: Shape) -> Take:
    """Return the `Take` that leaves a part to the general path."""

    def take(value: Any, parent: Any, key: Any, snapshot: Snapshot, _depth: int) -> None:
        snapshot.measure()
        # The part is not copied: the copy gets the original. That may differ from what a replay reads, and is a true
        # copy only if the part is immutable.
        snapshot.is_read_back = False
        snapshot.is_copyable &= type(value) in forms.IMMUTABLE
        snapshot.copies.append((parent, key, value))
        if snapshot.purpose == STORED:
            parent[key] = (
                forms.stored(value) if shape is UNTYPED else forms.typed(value, shape.kind)
            )
        elif snapshot.purpose == COMPARED:
            parent[key] = forms.compared_twice(value, snapshot.omissions)
        elif snapshot.purpose >= PLAIN:
            parent[key] = forms.plain(value)
        # `COPIED` needs no form, only the copy.
        elif not snapshot.is_copyable:
            raise Declined

    return take


def _take_choice(allowed: set[Any], general: Take) -> Take:
    """Return the `Take` of a `Literal`, whose ``allowed`` constants are their own forms."""

    def take(value: Any, parent: Any, key: Any, snapshot: Snapshot, depth: int) -> None:
        if value not in allowed:
            general(value, parent, key, snapshot, depth)

    return take


def _take_atom(own: Any, members: list[Any] | None, general: Take) -> Take:
    """Return the `Take` of an immutable class. For an enum, ``members`` are the allowed members."""
    by_purpose, as_read = forms.of_atoms(own, members), forms.AS_READ.get(own)

    def take(value: Any, parent: Any, key: Any, snapshot: Snapshot, depth: int) -> None:
        if (form := by_purpose[snapshot.purpose](value)) is None:
            general(value, parent, key, snapshot, depth)
        elif form is not value:
            parent[key] = form
            # Storing changes some atoms, such as the class of a time's zone. The copy must be what a replay would read.
            copy = as_read(value) if as_read and snapshot.purpose == STORED else value
            snapshot.copies.append((parent, key, copy))

    return take


# ------------------------------------------------------------------ containers
# A container is copied before it is checked, so a thread that changes it cannot make the bytes invalid. The loops test
# strings and small numbers themselves, because a call for each would double their cost. The bound of a billion is far
# inside 64 bits: CPython compares integers below 2**30 fastest, and a larger one just gets its `Take`.
def _take_list(items: _Table) -> Take:
    text, integer = items.text, items.integer
    take_for, other = items.by_class.get, items.other

    def take(value: Any, parent: Any, key: Any, snapshot: Snapshot, depth: int) -> None:
        if (address := id(value)) in snapshot.seen:
            snapshot.meet_again()
        snapshot.seen.add(address)
        parent[key] = copy = [*value]
        if depth >= DEPTH_MAX or (length := len(copy)) > ITEMS_MAX:
            raise Declined
        if length >= _MANY and _take_alike(copy, items, snapshot, depth + 1):
            return
        at = -1
        for each in copy:
            at += 1
            kind = type(each)
            if kind is text or (kind is integer and -1_000_000_000 < each < 1_000_000_000):
                continue
            if take_part := take_for(kind, other):
                take_part(each, copy, at, snapshot, depth + 1)

    return take


def _take_tuple(items: _Table) -> Take:
    take_list = _take_list(items)

    def take(value: Any, parent: Any, key: Any, snapshot: Snapshot, depth: int) -> None:
        start = len(snapshot.copies)
        # A tuple that occurs twice is immutable, so `take_list` must not count it as a shared part. But it is copied
        # each time, so check the size.
        if id(value) in snapshot.seen:
            snapshot.seen.remove(id(value))
            if value:
                snapshot.measure()
        take_list(value, parent, key, snapshot, depth)
        copy = parent[key]
        # `take_list` has left a list of forms. The copy must be a tuple, so its items are put in place here, and not in
        # `Snapshot.copy`.
        form = snapshot.settle(copy, start)
        parent[key] = forms.tagged(tag_of(tuple), form, snapshot.purpose)
        snapshot.copies.append((parent, key, tuple(copy)))

    return take


def _items_taker(items: _Table) -> Callable[[Any, Snapshot, int], None]:
    """Return a function that takes the items of a dict of the snapshot."""
    text, integer, number = items.text, items.integer, items.number
    take_for = items.by_class.get

    def take_items(copy: Any, snapshot: Snapshot, depth: int) -> None:
        for name, each in copy.items():
            kind = type(each)
            if kind is text or (kind is integer and -1_000_000_000 < each < 1_000_000_000):
                continue
            # A finite float with a fraction is its own form, unless floats are forbidden. A whole one is compared as an
            # `int`.
            if kind is number and 0.0 < each % 1.0 < 1.0 and snapshot.purpose != WITHOUT_FLOATS:
                continue
            if take_part := take_for(kind, items.other):
                take_part(each, copy, name, snapshot, depth)

    return take_items


def _take_typed_dict(fields: Fields, general: Take) -> Take:
    """Return the `Take` of a `TypedDict`. A key that it does not declare may hold anything."""
    tables, others = {key: _table_of(it) for key, it in fields.shapes.items()}, _table_of(ANY)

    def take_items(copy: Any, snapshot: Snapshot, depth: int) -> None:
        if not copy.keys() >= fields.required:
            raise Declined
        for name, each in copy.items():
            table = tables.get(name, others)
            if take_part := table.by_class.get(type(each), table.other):
                take_part(each, copy, name, snapshot, depth)

    return _take_map(take_items, general)


def _take_map(take_items: Callable[[Any, Snapshot, int], None], general: Take) -> Take:
    """Return the `Take` of a dict. One with a key that is no `str` is left to the general path."""

    def take(value: Any, parent: Any, key: Any, snapshot: Snapshot, depth: int) -> None:
        copy = value.copy()
        if copy and not _ONLY_STR.issuperset(map(type, copy)):
            general(value, parent, key, snapshot, depth)
            return
        if (address := id(value)) in snapshot.seen:
            snapshot.meet_again()
        snapshot.seen.add(address)
        if depth >= DEPTH_MAX or len(copy) > ITEMS_MAX:
            raise Declined
        take_items(copy, snapshot, depth + 1)
        # A stored map with unsorted keys gets the empty tag, which keeps their order.
        if snapshot.purpose != STORED or [*copy] == sorted(copy):
            parent[key] = copy
        else:
            parent[key] = MARK, "", copy
            snapshot.copies.append((parent, key, copy))

    return take


# ------------------------------------------------------------------ objects
@cached_by_type
def _take_typed_object(record: Record) -> Take:
    """Return the `Take` of a declared class, which checks each field against its declared type."""
    # The fields that allow any `str` get a loop of their own, with a single test. For each other field, `others` has
    # its name and the parts of its table, so that the loop looks up no attribute.
    texts: list[str] = []
    others: list[tuple[str, Any, Any, Any, Take]] = []
    tables: dict[str, _Table] = {}

    def prepare() -> None:  # On first use, because a class may contain itself.
        nonlocal texts, others, tables
        by_field = _field_tables(record)
        texts = [key for key, it in by_field.items() if it.text]
        others = [
            (key, it.integer, it.number, it.by_class.get, it.other)
            for key, it in by_field.items()
            if not it.text
        ]
        tables = by_field

    def take_fields(row: Any, snapshot: Snapshot, depth: int) -> None:
        if not tables:
            prepare()
        for name in texts:
            if type(each := row[name]) is not str:
                table = tables[name]
                if take_part := table.by_class.get(type(each), table.other):
                    take_part(each, row, name, snapshot, depth)
        for name, integer, number, take_for, other in others:
            kind = type(each := row[name])
            if kind is integer and -1_000_000_000 < each < 1_000_000_000:
                continue
            if kind is number and -1e308 < each < 1e308:
                continue
            if take_part := take_for(kind, other):
                take_part(each, row, name, snapshot, depth)

    return _take_object(record, take_fields, _general(Shape(record.kind, {})))


@cached_by_type
def _field_tables(record: Record) -> dict[str, _Table]:
    shapes = field_shapes(record).items()
    return {key: _field_table(shape, record.defaults.get(key, ...)) for key, shape in shapes}


def _field_table(shape: Shape, default: Any) -> _Table:
    """Return the table of a field, which also allows its ``default`` (``...`` if it has no constant one).

    Defaults are usually not validated, so ``count: int = None`` is common, although None is no `int`.
    """
    if type(default) in shape.members or not forms.is_own_form(default):
        return _table_of(shape)
    table = _Table(shape)

    def take_default(value: Any, parent: Any, key: Any, snapshot: Snapshot, depth: int) -> None:
        # For `price: float = 0`, the copy keeps the 0, whereas a replay reads 0.0.
        snapshot.is_read_back = False
        if not is_default(value, default):
            table.other(value, parent, key, snapshot, depth)

    table.by_class[type(default)] = take_default
    return table


def _take_object(
    record: Record, take_fields: Callable[[Any, Snapshot, int], None], general: Take
) -> Take:
    """Return the `Take` of a class of objects. ``take_fields`` takes the values in an object's row."""
    tag, keys, all_keys, is_model = record.tag, record.keys, record.key_set, record.is_model
    build, has_dict = record.build, record.has_dict
    # A *simple* class keeps its fields in `__dict__`, stores them under their own names, and has no hook for copying.
    # Without defaults, no field can have the mark `IMPLIED`.
    needs_only_row = record.is_simple and not record.defaults

    def take(value: Any, parent: Any, key: Any, snapshot: Snapshot, depth: int) -> None:
        row = value.__dict__.copy() if has_dict else record.slots_of(value)
        # A Pydantic model knows which fields were set explicitly. For any other object, all count as set.
        fields_set = value.__pydantic_fields_set__ if is_model else all_keys
        are_all_set = fields_set == all_keys
        # The model has undeclared fields, or counts a name as set that is no field.
        is_unusual = is_model and (
            value.__pydantic_extra__ or not (are_all_set or fields_set < all_keys)
        )
        # The object holds something other than exactly its fields, in their order.
        if is_unusual or [*row] != keys:
            general(value, parent, key, snapshot, depth)
            return
        if (address := id(value)) in snapshot.seen:
            snapshot.meet_again()
        snapshot.seen.add(address)
        if depth >= DEPTH_MAX:
            raise Declined
        # Fast path: the object has no marks, so its form is its row, with a tag if it is stored. Plain data has no
        # objects, and `_form_of_row` declines them.
        if are_all_set and needs_only_row and snapshot.purpose < PLAIN:
            take_fields(row, snapshot, depth + 1)
            parent[key] = (MARK, tag, row) if snapshot.purpose == STORED else row
        else:
            fields_set, start = {*fields_set}, len(snapshot.copies)
            marks = record.marks(row, fields_set) if snapshot.purpose != COPIED else b""
            take_fields(row, snapshot, depth + 1)
            parent[key] = _form_of_row(record, snapshot, row, marks, start)
        # The copy is a new object. If it has a `__dict__`, that is `row` itself, in which `Snapshot.copy` later
        # replaces the forms.
        snapshot.copies.append((parent, key, build(row, all_keys if are_all_set else fields_set)))

    return take


def _form_of_row(record: Record, snapshot: Snapshot, row: Any, marks: bytes, start: int) -> Any:
    """Return the form of an object that may have marks, or whose class is not simple.

    The entries of ``snapshot.copies`` for its fields begin at ``start``.
    """
    snapshot.is_copyable &= record.has_default_copy
    if snapshot.purpose == STORED and record.is_simple:
        return (MARK, record.tag, row, marks) if marks else (MARK, record.tag, row)
    # The form may be changed below, so it must be another dict than `row`, from which the copy is built. An object with
    # slots does not keep `row`, so the copies of its fields must be in place first.
    form = row.copy() if record.has_dict else snapshot.settle(row, start)
    names = record.layout.stored_keys
    if record.is_renamed:
        form = dict(zip(names, form.values(), strict=True))
    if snapshot.purpose == STORED and marks:
        return MARK, record.tag, form, marks
    # A call is also compared without the fields that hold their defaults. `marks` lacks its trailing zeros, so it may
    # be shorter than `names`.
    if implied := [name for name, mark in zip(names, marks, strict=False) if mark & IMPLIED]:
        snapshot.omissions.append(lambda: forms.remove(form, implied))
    return forms.tagged(record.tag, form, snapshot.purpose)


# ------------------------------------------------------------------ many values of one class
# A *column* has one field of all objects of a list. The loops over it run in C: `deque(map(...), 0)` only runs the
# `map` to its end.
def _take_alike(items: list[Any], table: _Table, snapshot: Snapshot, depth: int) -> bool:
    """Take the items of a list at once, if they are scalars, or objects of one class. Return whether they were."""
    kinds = {*map(type, items)}
    if _are_final(items, kinds, table.shape, snapshot.purpose):
        return True
    # Take the items one by one if their classes differ, or if the purpose allows no objects. Do so near the depth limit
    # too: the functions below descend two levels, to fields and their lists, without checking it.
    if len(kinds) > 1 or snapshot.purpose >= PLAIN or depth >= DEPTH_MAX - 2:
        return False
    kind = kinds.pop()
    record = record_of(kind) if table.shape is UNTYPED else table.shape.members.get(kind)
    if not (isinstance(record, Record) and record.is_simple):
        return False
    # Give up if an object holds more or less than its fields, or has been met before.
    if (taken := record.rows_of(items)) is None or not snapshot.meet_all(items):
        return False
    rows, fields_sets = taken
    # Marks are possible if the class has defaults, or if some model has a field that is not set.
    has_marks = record.defaults or sum(map(len, fields_sets)) < len(rows) * len(record.keys)
    marks = [*map(record.marks, rows, fields_sets)] if has_marks else []
    # Without a declared type, the fields count as undeclared too, and use the same table.
    tables = dict.fromkeys(record.keys, table) if table.shape is UNTYPED else _field_tables(record)
    columns = [*zip(*map(dict.values, rows), strict=True)]
    for (name, field_table), column in zip(tables.items(), columns, strict=True):
        kinds = {*map(type, column)}
        if not _are_final(column, kinds, field_table.shape, snapshot.purpose):
            _take_column(rows, name, column, kinds, field_table, snapshot, depth + 1)
    if marks:
        # The last argument, `start`, matters only for objects with slots, which a simple class does not have.
        items[:] = map(partial(_form_of_row, record, snapshot), rows, marks, repeat(0))
    elif snapshot.purpose == STORED:
        items[:] = zip(repeat(MARK), repeat(record.tag), rows)
    else:
        items[:] = rows
    # With a slice as its key, this one entry replaces all items of the list.
    snapshot.copies.append((items, slice(None), record.build_all(rows, fields_sets)))
    return True


def _take_column(
    rows: list[Any],
    name: str,
    column: Sequence[Any],
    kinds: set[type],
    table: _Table,
    snapshot: Snapshot,
    depth: int,
) -> None:
    """Take the field ``name`` of some rows, which has the values ``column`` of the classes ``kinds``."""
    # The field is a list in every row, and no list is shared. Copy them all, and take their items together.
    if kinds == {list} and table.of_lists is not None and snapshot.meet_all(column):
        lists = [*map(list.copy, column)]
        deque(map(setitem, rows, repeat(name), lists), 0)
        _take_lists(lists, table.of_lists, snapshot, depth + 1)
        return
    if len(kinds) == 1 and _take_atoms(rows, name, column, table.shape, snapshot):
        return
    take_for, other = table.by_class.get, table.other
    for row, each in zip(rows, column, strict=False):
        if take := take_for(type(each), other):
            take(each, row, name, snapshot, depth)


def _take_atoms(
    rows: list[Any], name: str, column: Sequence[Any], shape: Shape, snapshot: Snapshot
) -> bool:
    """Like `_take_atom`, for a column of times, dates or decimals. Return whether all have a form."""
    own = type(column[0])
    if own in SCALARS or own not in forms.IMMUTABLE or own not in shape.members:
        return False
    taken = [*map(forms.of_atoms(own, None)[snapshot.purpose], column)]
    if not all(taken):
        return False
    as_read = snapshot.purpose == STORED and forms.AS_READ.get(own)
    deque(map(setitem, rows, repeat(name), taken), 0)
    snapshot.copies += zip(rows, repeat(name), map(as_read, column) if as_read else column)
    return True


def _take_lists(lists: list[list[Any]], table: _Table, snapshot: Snapshot, depth: int) -> None:
    """Take the items of some lists of the snapshot."""
    if max(map(len, lists)) > ITEMS_MAX:
        raise Declined
    if table.shape.plain.issuperset(map(type, chain.from_iterable(lists))):
        return
    # A long list is taken at once if possible. The items of the other lists are pooled by class, so that a thousand
    # orders with two items each still give long columns.
    places: dict[type, list[tuple[list[Any], int, Any]]] = defaultdict(list)
    for items in lists:
        if len(items) < _MANY or not _take_alike(items, table, snapshot, depth):
            for at, each in enumerate(items):
                places[type(each)].append((items, at, each))
    for kind, of_kind in places.items():
        take = table.by_class.get(kind, table.other)
        if take and (len(of_kind) < _MANY or not _take_scattered(of_kind, table, snapshot, depth)):
            for items, at, each in of_kind:
                take(each, items, at, snapshot, depth)


def _take_scattered(places: list[Any], table: _Table, snapshot: Snapshot, depth: int) -> bool:
    """Like `_take_alike`, for values of one class from several short lists.

    Each of ``places`` is (list, index, value).
    """
    lists, indexes, values = zip(*places, strict=True)
    if not _take_alike(items := [*values], table, snapshot, depth):
        return False
    # They were objects, so `items` has their forms, and the last entry of `copies` their copies. Move both to the lists
    # that they came from.
    if snapshot.copies and snapshot.copies[-1][0] is items:
        deque(map(setitem, lists, indexes, items), 0)
        _, _, objects = snapshot.copies.pop()
        snapshot.copies += zip(lists, indexes, objects, strict=True)
    return True


def _are_final(values: Sequence[Any], kinds: set[type], shape: Shape, purpose: int) -> bool:
    """Return whether values, which have the classes ``kinds``, are their own forms and their own copies."""
    if kinds <= shape.plain:
        return True
    if kinds == {str}:
        return {*values}.issubset(shape.members.get(str) or ())  # The constants of a `Literal`.
    if kinds == {shape.integer}:
        return bool(min(values) >= INT_MIN and max(values) <= INT_MAX)
    # Only floats remain. A NaN or an infinity among them makes their sum not finite.
    if kinds != {shape.number} or purpose == WITHOUT_FLOATS or not isfinite(sum(values)):
        return False
    # 3.0 is compared as 3, so a whole float is not its own form there.
    return purpose != COMPARED or not any(map(float.is_integer, values))
