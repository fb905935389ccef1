"""Random stories whose first history is full after a few events, and is then retried."""

import pytest

from raftoral.machines.records import runs
from raftoral.machines.runs import appends
from raftoral.replay.history import ContinuedAsNew, capacity_of, is_kind
from tests.harness.runs.generator import ONLY_HOLDS, generate
from tests.harness.runs.places import PLACES


def _story(seed):
    story = generate(ONLY_HOLDS + seed)
    for option in ("schedule", "retention", "id_retention"):
        story.pop(option, None)
    retry = {"do": "retry", "patient": True, "at": "r0", "gap": 12}
    return story | {"runs": story["runs"][:1], "actions": [retry]}


@pytest.mark.release
@pytest.mark.parametrize(("place", "length"), [("node", 4), ("rwf", 5), ("cluster", 6)])
def test_a_retry_after_a_full_history_keeps_the_laws(monkeypatch, place, length):
    """Places may differ: their histories have other lengths, and so are full at other steps."""

    def is_full(reader, run):
        if (run.id, run.generation) != ("r0", 0) or run.length < length:
            return False
        # The laws expect no event after this one, and such a run needs no retry.
        return not is_kind(runs.event(reader, run, run.length - 1), ContinuedAsNew)

    monkeypatch.setattr(appends, "_is_full", is_full)
    continued = 0
    for seed in range(100 * length, 100 * length + 25):
        record = PLACES[place](_story(seed))
        assert {*record.laws} <= {"agreement/places differ"}, seed
        continued += any(capacity_of(each.events) > 1 for each in record.histories.get("r0", ()))
    assert continued
