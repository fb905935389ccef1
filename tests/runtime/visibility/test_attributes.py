"""The values that a run shows as JSON find it in a list."""

from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

import pytest

from raftoral import BlockingNode, Checkpoint, Flow, Money, Registry, durable
from raftoral.convert import from_json, to_json
from raftoral.security.keys import create_ring

TIME = datetime(2026, 12, 1, 10, 0, 0, 7, tzinfo=UTC)
VALUES = {
    "time": TIME,
    "float": 2.5,
    "decimal": Decimal("1.50"),
    "zero": 0.0,
    "true": True,
    "one": 1,
    "money": Money(Decimal("9.99"), "EUR"),
    "span": timedelta(days=3),
    "negative": -timedelta(hours=1),
    "bytes": b"%PDF-1",
    "text": "007",
    "map": {"sla": timedelta(days=3), "at": TIME},
    "list": [0.5, 1.5, 2.5, "x"],
    "empty": [],
}
OTHERS = {
    "1.5": ["decimal"],
    "0": ["zero"],
    "1.0": ["one"],
    '"2026-12-01T12:00:00+02:00"': ["time"],
    '"1.5"': [],
    '"1"': [],
    '"NaN"': [],
    "1e400": [],
    '[0.5, 1.5, 3.5, "x"]': [],
}


@durable(search=("value", "depot"))
def noted(value: Any) -> Flow[None]:
    """Can be found by its input."""
    yield from Checkpoint("depot", "HAM")
    yield from Checkpoint("value", value)


@pytest.mark.long
@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_run_is_found_by_the_json_of_its_attributes(tmp_path, is_encrypted):
    """Alone or with another attribute, and no other run is."""
    create_ring(tmp_path / "keys")
    keys = tmp_path / "keys" if is_encrypted else None
    registry = Registry(workflows=[noted])
    with BlockingNode(
        registry, data=":memory:", listen="127.0.0.1:0", groups=1, encryption=keys
    ) as node:

        def found(attributes):
            return [run.id for run in node.list(attributes=attributes)]

        for name, value in VALUES.items():
            node.run(noted, value, id=name)
        for name in VALUES:
            shown = from_json(to_json(node.show(name).attributes))
            assert found(shown) == found({"value": shown["value"]}) == [name]
            assert found(shown | {"depot": "BER"}) == []
        for text, expected in OTHERS.items():
            assert found({"value": from_json(text)}) == expected, text
