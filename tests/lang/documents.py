"""Compares `parse_json` and `format_json` with Python's `json`, on generated documents with random damage.

python -m tests.lang.documents --minutes 5
"""

import json
from decimal import Decimal
from random import Random

from raftoral.codec import pack, unpack
from raftoral.errors import WorkflowFailed
from raftoral.lang.primitives import PRIMITIVES
from tests.seeds import main

PARSE, FORMAT = PRIMITIVES["parse.json"][1], PRIMITIVES["format.json"][1]
SCALARS = r"""null true false NaN -Infinity -0 -0.0 0e999 1E400 1e401 1e-400 5e-324 1e99999999999999999999 52.50
    9223372036854775807 9223372036854775808 -9223372036854775808 -9223372036854775809
    "" "é😀" "\ud83d\ude00" "\ud83d" "\u0000\n\/" "\x" """
REFUSED = object()


def document(rng, depth):
    """Return a text that is usually JSON."""
    match rng.randrange(7 if depth else 3):
        case 0:
            return rng.choice(SCALARS.split())
        case 1:
            return repr(rng.uniform(-1, 1) * 10 ** rng.randint(-300, 300))
        case 2:
            return str(rng.randrange(10 ** rng.randint(1, 36))) + rng.choice(["", ".5", "e3"])
        case 3:
            levels = rng.choice([1, 2, 62, 63, 64, 65, 3000])
            return "[" * levels + document(rng, depth - 1) + "]" * levels
        case 4:
            return f"[{', '.join(document(rng, depth - 1) for _ in range(rng.randrange(4)))}]"
        case _:
            keys = rng.choices([*"abcdefÜ", "", r"\u0061", r"\udc00"], k=rng.randrange(4))
            return "{" + ",\r\n".join(f'"{key}":{document(rng, depth - 1)}' for key in keys) + "}"


def _is_within_limits(value, depth=1):
    """Apply the limits of the reference. An object is a tuple of pairs."""
    match value:
        case tuple():
            parts = [part for pair in value for part in pair]
            return len(dict(value)) == len(value) and _is_within_limits(parts, depth)
        case list():
            return depth <= 64 and all(_is_within_limits(each, depth + 1) for each in value)
        case Decimal():
            return len(value.as_tuple().digits) <= 34 and -400 <= value.adjusted() <= 400
        case str():
            return not any("\ud800" <= each <= "\udfff" for each in value)
        case int():
            return -(2**63) <= value < 2**63
        case _:
            return value is None


def _expected(text):
    try:
        pairs = json.loads(text, parse_float=Decimal, object_pairs_hook=tuple)
    except ValueError, ArithmeticError, RecursionError:
        return REFUSED
    return json.loads(text, parse_float=Decimal) if _is_within_limits(pairs) else REFUSED


def check(seed, _folder=None):
    """Check one document, and return whether it was accepted."""
    rng = Random(seed)
    text = document(rng, 3)
    for _ in range(rng.choice([0, 0, 1, 3])):
        at = rng.randint(0, len(text))
        text = (
            text[:at]
            + rng.choice(["", *'[]{},:"\\-+.eE0_ \t\0\ufeff٣'])
            + text[at + rng.randrange(2) :]
        )
    expected = _expected(text.removeprefix("\ufeff"))
    try:
        value = PARSE(text)
    except WorkflowFailed as error:
        value = REFUSED if error.name == "BadValue" else error
    assert value == expected, text
    if value is not REFUSED:
        assert json.loads(FORMAT(value), parse_float=Decimal) == unpack(pack(value)) == value, text
    return value is not REFUSED


if __name__ == "__main__":
    main(check)
