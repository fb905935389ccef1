"""The rows of the table of events, from stored histories."""

import json
from pathlib import Path

from raftoral.console import events
from raftoral.replay.history import decode
from raftoral.runtime.history.rhx import read_rhx
from raftoral.runtime.redaction import redact


def test_every_stored_event_has_a_row_whose_values_are_json_and_secret():
    """The stored scenarios have nearly every kind of event and of value."""
    files = (Path(__file__).parents[1] / "golden").glob("*.rhx")
    rows = [
        events._row(1, 0, decode(data))
        for each in files
        for data in read_rhx(each.read_bytes()).events[:200]
    ]
    assert len({row.kind for row in rows}) > 20
    for row in rows:
        values = {name: json.loads(text) for name, text in row.values.items()}
        assert "error" not in values or values["error"]["name"]
        assert redact(row).values == {}
