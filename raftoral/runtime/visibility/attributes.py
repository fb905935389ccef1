"""Filters a listing of runs by the values of their variables, which the caller gives as ``attributes``.

A *checkpoint* (a *cell* in the code) is a replicated variable of a workflow. A caller asks for the runs whose
checkpoint ``total`` is 5. One run has stored the integer 5, another the float 5.0, and a third ``Decimal("5.00")``. All
should match, since a caller may have only JSON. But the search index compares bytes. In an encrypted cluster it has
only keyed digests of those bytes, which a `Sealer` computes.

So the required value is expanded to its *forms*, all the stored values that should match it, and each form is looked
up. The forms of 5 are 5, 5.0, ``Decimal("5.00")`` and so on. A string also stands for a value that JSON responses show
as that string, so ``Decimal("1.50")`` is a form of "1.50". The same goes for times, amounts of money, durations and
bytes. If there are too many forms to list, each run's value is decoded and compared instead.

A listing uses `Attributes` in three steps. `facets` names the parts of the index to read: a *facet* has the runs with
one value of one checkpoint. `match_stored` filters those runs by their bytes, and `match_values` by decoded values.
"""

from __future__ import annotations

from base64 import b64decode
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from itertools import product
from math import prod
from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import normalize_packed, pack, unpack
from raftoral.convert import to_json
from raftoral.errors import InvalidInput, RaftoralError
from raftoral.machines.records import search
from raftoral.values import EXACT, Money, instant_of, millis_since_epoch, parse_span
from raftoral.values.tagged import flatten

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftoral.runtime.base.sealing import Sealer

FORMS_MAX: Final = 256
"""A list or map with more forms than this is not looked up in the index."""


def _parse_money(text: str) -> Money:
    """Read an amount that is followed by the three letters of its currency."""
    amount, currency = text[:-3], text[-3:]
    return Money(Decimal(amount), currency)


def _parse_signed_duration(text: str) -> object:
    return -parse_span(text[1:]) if text[:1] == "-" else parse_span(text)


_PARSERS: Final[tuple[Callable[[str], object], ...]] = (
    Decimal,
    b64decode,
    _parse_money,
    _parse_signed_duration,
)
"""Each tries to read a string as another type: a decimal, bytes, an amount with its currency, or a duration."""


class Attributes:
    """The required values of one request to list runs.

    ``cells`` maps each checkpoint's name to the value, *packed* into its stored bytes. Pass ``sealer`` in an encrypted
    cluster.
    """

    def __init__(self, cells: Mapping[str, bytes], sealer: Sealer | None) -> None:
        self._indexed: dict[str, set[bytes]] = {}
        """For each checkpoint that the index can serve, its packed forms, and their digests in an encrypted cluster."""
        self.unindexed: dict[str, Any] = {}
        """The required values whose stored bytes cannot be enumerated; `match_values` compares them."""
        for path, data in sorted(cells.items()):
            given = unpack(data)
            # `plain_cells` are the checkpoints that the settings exempt from encryption.
            is_encrypted = sealer is not None and path not in sealer.plain_cells
            if (forms := _forms(given, is_encrypted=is_encrypted)) is None:
                self.unindexed[path] = given
                continue
            packed = {data, *_pack_all(forms)}
            # Even in an encrypted cluster, a run from before the encryption has plain values. So look for the plain
            # forms and for their digests, which `bare` computes. An exempt checkpoint needs both too: a run may have
            # stored it encrypted before it became searchable.
            if sealer is not None:
                packed |= {sealer.bare(form) for form in packed}
            self._indexed[path] = packed

    def facets(self) -> list[bytes]:
        """Return the facets that together have all matching runs, or none if the index cannot serve the values."""
        if not self._indexed:
            return []
        # One checkpoint is enough to find the candidates. `match_stored` checks the others.
        path, forms = next(iter(self._indexed.items()))
        return sorted({search.facet(path, data) for data in forms})

    def match_stored(self, cells: Mapping[str, bytes]) -> bool:
        """Return whether a run's packed checkpoints match, as far as that shows without decoding them."""
        # `normalize_packed` drops the tags that name Python types, and reduces an encrypted value to its digest.
        return self.unindexed.keys() <= cells.keys() and all(
            path in cells and normalize_packed(cells[path]) in forms
            for path, forms in self._indexed.items()
        )

    def match_values(self, values: Mapping[str, Any]) -> bool:
        """Return whether the decrypted checkpoints of a run that passed `match_stored` match."""
        return all(
            # `flatten` turns a decoded value, which may be of the application's classes, into plain data.
            _is_form(flatten(values[path], packable=True), given)
            for path, given in self.unindexed.items()
        )


def _forms(given: Any, *, is_encrypted: bool) -> list[Any] | None:
    """Return the forms of a required value, or None if there are too many."""
    if isinstance(given, (list, dict)):
        items = given.values() if isinstance(given, dict) else given
        forms_of_items = [_forms(item, is_encrypted=is_encrypted) or [] for item in items]
        # Each combination of the items' forms is one form: [1, 2] has [1, 2.0], [1.0, 2] and so on. An item with too
        # many forms has an empty list here, which makes the product 0.
        if not 0 < prod(map(len, forms_of_items)) <= FORMS_MAX:
            return None
        if isinstance(given, dict):
            return [dict(zip(given, each, strict=True)) for each in product(*forms_of_items)]
        return [*map(list, product(*forms_of_items))]
    forms = [given]
    if isinstance(given, str):
        if (instant := _parse_time(given)) is not None:
            # An unencrypted time is indexed in whole milliseconds, so it has one form beside the string. The digest of
            # an encrypted time also covers its microseconds, which would give a thousand forms.
            return None if is_encrypted else [given, instant]
        for parse in _PARSERS:
            # A parser raises for a string that is not of its type. A parsed value is a form only if JSON responses
            # would show it as exactly this string.
            with suppress(ValueError, ArithmeticError, RaftoralError):
                if to_json(parsed := parse(given)) == to_json(given):
                    forms.append(parsed)
    # The exact type is tested, so that True does not match 1.
    elif type(given) in (int, float, Decimal):
        # A number with too many digits matches only as it was given.
        with suppress(InvalidInput):
            forms += _equal_numbers(Decimal(str(given)))
    return forms


def _is_form(value: Any, given: Any) -> bool:
    """Return whether a plain value is one of the forms of a required value."""
    if isinstance(given, dict) and isinstance(value, dict):
        return given.keys() == value.keys() and all(_is_form(value[k], given[k]) for k in given)
    if isinstance(given, list) and isinstance(value, list):
        return len(given) == len(value) and all(map(_is_form, value, given))
    return pack(value, floats=True) in _pack_all(_forms(given, is_encrypted=False) or [])


def _pack_all(forms: list[Any]) -> set[bytes]:
    """Pack the forms that can be stored."""
    packed = set()
    for form in forms:
        with suppress(RaftoralError):
            packed.add(pack(form, floats=True))
    return packed


def _parse_time(text: str) -> datetime | None:
    """Return the stored form of an ISO 8601 time with a zone, or None for any other string."""
    with suppress(ValueError, OverflowError):
        if (time := datetime.fromisoformat(text)).tzinfo is not None and "T" in text:
            return instant_of(millis_since_epoch(time))
    return None


def _equal_numbers(number: Decimal) -> list[Any]:
    """Return the decimals, floats and integers that equal a number."""
    # `with_trailing_zeros` refuses zero, so its forms are listed here. `EXACT.prec` is the most digits that a stored
    # decimal can have.
    if not number:
        return [0, 0.0, -0.0, *(Decimal(f"0E-{places}") for places in range(EXACT.prec + 1))]
    if not number.is_finite():
        return []
    forms: list[Any] = [*with_trailing_zeros(number)]
    # Add the float only if it prints as this very number, as 0.1 does.
    if Decimal(repr(float(number))) == number:
        forms.append(float(number))
    # `adjusted` is the power of ten of the first digit. Test it first, so that 1e900000 is never turned into an
    # integer.
    if number.adjusted() < EXACT.prec and number == int(number):
        forms.append(int(number))
    return forms


def with_trailing_zeros(number: Decimal) -> list[Decimal]:
    """Return a number with every count of trailing zeros that can be stored: 5, 5.0, 5.00 and so on.

    Raises `InvalidInput` for zero, and for a number with too many digits.
    """
    sign, digits, exponent = number.as_tuple()
    significant = "".join(map(str, digits)).rstrip("0")
    if not significant or len(significant) > EXACT.prec:
        raise InvalidInput("this number is not indexed")
    # Write the number without trailing zeros: 5.00, which is 500E-2, becomes 5E0. Then add the zeros one by one.
    stripped_zeros = len(digits) - len(significant)
    exponent = int(exponent) + stripped_zeros
    return [
        Decimal(f"{'-' * sign}{significant}{'0' * zeros}E{exponent - zeros}")
        for zeros in range(EXACT.prec - len(significant) + 1)
    ]
