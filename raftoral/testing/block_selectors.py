"""Matches calls with the *selectors* of a test block, such as ``(n: 3)``, without comparing each with each.

In a test of Raftoral's own language `.rwf`, the line ``mock square(n: 3) returns 9`` applies only to calls with that
argument. A test that was recorded from a real run has such a line for each call, so trying every line for every call
would take quadratic time. An `Index` therefore hashes the selectors.

Values may be lists and maps, which have no hash. So the key is only a flattened prefix of them, and the few selectors
with one key are then compared by `same`, the equality of `.rwf`.
"""

from __future__ import annotations

from collections import defaultdict, deque
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from raftoral.lang.primitives import same

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Iterator

Places: TypeAlias = tuple[tuple[int, str], ...]
"""The position and the name of each parameter that a selector tests, such as ``((0, "n"),)``."""
_PARTS_MAX: Final = 100
"""The most items in a key. A small value may contain one list many times, and so flatten to a huge sequence."""


class Selector(NamedTuple):
    """The ``values`` that a call must have for some of its parameters."""

    places: Places
    values: list[Any]


def select(places: Places, arguments: Any) -> Selector:
    """Return the selector that matches a call with these arguments, positional or named."""
    is_named = isinstance(arguments, dict)
    values = [arguments.get(name) if is_named else arguments[position] for position, name in places]
    return Selector(places, values)


class Index:
    """Maps each selector to the numbers that have it. The caller numbers its `mock` lines, or its calls."""

    def __init__(self, numbered: Iterable[tuple[int, Selector]]) -> None:
        self._places: set[Places] = set()
        """The sets of parameters that occur. A call is looked up once for each."""
        self._groups: defaultdict[Hashable, list[tuple[Selector, deque[int]]]] = defaultdict(list)
        """By key, the different selectors with that key, each with its numbers."""
        for number, selector in numbered:
            self._places.add(selector.places)
            if (numbers := self.find(selector)) is None:
                self._groups[_key(selector)].append((selector, numbers := deque()))
            numbers.append(number)

    def find(self, selector: Selector) -> deque[int] | None:
        """Return the numbers that have this selector, in order."""
        groups = self._groups.get(_key(selector), ())
        return next(
            (found for each, found in groups if all(map(same, each.values, selector.values))), None
        )

    def matching(self, arguments: Any) -> list[deque[int]]:
        """Return the numbers of each selector that matches a call."""
        found = (self.find(select(places, arguments)) for places in self._places)
        return [numbers for numbers in found if numbers is not None]


def _key(selector: Selector) -> Hashable:
    return selector.places, *islice(_flattened(selector.values), _PARTS_MAX)


def _flattened(value: Any) -> Iterator[Hashable]:
    """Yield the scalars in a value, and the length of each list and map. Equal values give the same sequence."""
    if isinstance(value, list | dict):
        yield len(value)
        for each in value if isinstance(value, list) else map(value.get, sorted(value)):
            yield from _flattened(each)
    else:
        yield value
