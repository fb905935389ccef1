"""Which groups a slot passes through, and group 0's record of a growth."""

from collections import Counter
from hashlib import sha256

import pytest

from raftoral.kv import MemoryKeyValue
from raftoral.machines.cluster import added_groups
from raftoral.machines.placement import chains
from raftoral.machines.records import heirs
from raftoral.machines.schedules.schedules import run_id_of


@pytest.mark.parametrize(
    "counts", [(12, 13), (12, 24, 48), (*range(1, 40),), (1, 256), (7, 255, 256)]
)
def test_a_growth_evens_out_the_slots_and_only_extends_chains(counts):
    """Only new groups gain slots."""
    slots = Counter(chain[-1] for chain in chains(counts))
    assert len(slots) == counts[-1]
    assert max(slots.values()) - min(slots.values()) <= 1
    for before, after in zip(chains(counts[:-1]), chains(counts), strict=True):
        assert after == before or (after[:-1] == before and after[-1] > counts[-2])


def test_the_formula_never_changes():
    """Stored runs depend on it."""
    assert {*chains((2, 4, 8))} == {
        (1,),
        (2,),
        (1, 3),
        (2, 4),
        (1, 5),
        (2, 6),
        (1, 3, 7),
        (2, 4, 8),
    }
    assert sha256(repr(chains((12, 17, 40, 41))).encode()).hexdigest()[:16] == "97a7c74b6cd301c0"


def test_only_ids_in_the_form_of_scheduled_runs_stay():
    """Their children may leave."""
    for run_id in (run_id_of("a@b", at) for at in (0, 1_800_000_000_007)):
        assert not heirs.may_leave(run_id)
        assert all(map(heirs.may_leave, [f"{run_id}/0/kid", f"r/0/{run_id}", "ann@example.com"]))


def test_late_reports_of_an_earlier_growth_do_not_count():
    """The next one has started before it was sealed."""
    state = MemoryKeyValue()
    added_groups.add(state, {2: [1]})
    added_groups.add_aware(state, 1, 2)
    added_groups.add(state, {3: [1]})
    added_groups.add_aware(state, 2, 2)
    added_groups.finish(state, 2)
    assert added_groups.read(state) == ([2, 3], False, [])
    added_groups.finish(state, 3)
    assert added_groups.read(state).is_sealed
