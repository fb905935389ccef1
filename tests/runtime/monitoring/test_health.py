"""What a person is warned of, as a table: from the facts to the codes, and when a log says so."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftoral.interface.views import WarningView
from raftoral.runtime.monitoring.cluster_snapshot import ClusterSnapshot
from raftoral.runtime.monitoring.fault_tolerance import survives
from raftoral.runtime.monitoring.health import LoggedWarnings, warnings_of
from raftoral.runtime.monitoring.symptoms import Symptoms
from raftoral.storage.disk_space import GIB
from tests.runtime.monitoring.health import DAY, GROUPS, NOW, THREE, group, node

DEAD = node(3, alive=False)
EXPIRES = {"certificate_until": NOW + 29 * DAY, "authority_until": NOW + 400 * DAY}


@pytest.mark.parametrize(
    ("cluster", "found"),
    [
        (ClusterSnapshot(THREE, GROUPS, NOW), []),
        # nodes
        (ClusterSnapshot([node(1)], [group(0, 1)], NOW), ["note few_nodes"]),
        (ClusterSnapshot([node(1), node(2)], [group(0, 1, 2)], NOW), ["note few_nodes"]),
        (
            ClusterSnapshot([node(1), node(2, alive=False)], [group(0, 1, 2)], NOW),
            ["error no_majority", "warning node_silent 2"],
        ),
        (
            ClusterSnapshot([*THREE[:2], DEAD], GROUPS, NOW),
            ["warning node_silent 3", "warning no_spare"],
        ),
        (
            ClusterSnapshot([*THREE, node(4, alive=False)], GROUPS, NOW),
            ["warning node_silent 4"],
        ),
        (ClusterSnapshot([*THREE, node(4, alive=False, leaving=True)], GROUPS, NOW), []),
        (
            ClusterSnapshot([*THREE[:2], replace(DEAD, stopped=True)], GROUPS, NOW),
            ["note node_stopped 3", "note spare_stopped"],
        ),
        (
            ClusterSnapshot([*THREE, node(4, alive=False, stopped=True)], GROUPS, NOW),
            ["note node_stopped 4"],
        ),
        (
            ClusterSnapshot(
                [*THREE[:2], replace(DEAD, stopped=True, leaving=True), node(4)], GROUPS, NOW
            ),
            ["note spare_stopped"],
        ),
        (
            ClusterSnapshot([node(1), replace(DEAD, stopped=True)], [group(0, 1, 3)], NOW),
            ["error no_majority", "note node_stopped 3"],
        ),
        (ClusterSnapshot(THREE, [group(0, 1, 2, 3), group(1, 1)], NOW), ["warning no_spare"]),
        (
            ClusterSnapshot(
                [node(1), node(2, alive=False), DEAD], GROUPS, NOW, "group 0 has no majority"
            ),
            ["error no_majority", "warning node_silent 2", "warning node_silent 3"],
        ),
        (ClusterSnapshot(THREE, GROUPS, NOW, "no leader is known for group 1"), ["error waiting"]),
        # machines
        (
            ClusterSnapshot(
                [node(1, disk_free=9 * GIB, disk_size=100 * GIB), *THREE[1:]], GROUPS, NOW
            ),
            ["warning disk_filling 1"],
        ),
        (
            ClusterSnapshot([*THREE[:2], node(3, disk_free=1, disk_size=100 * GIB)], GROUPS, NOW),
            ["error disk_full 3"],
        ),
        (
            ClusterSnapshot([node(1), node(2, wrong_clock_ms=-60_000), node(3)], GROUPS, NOW),
            ["warning clock_wrong 2"],
        ),
        (
            ClusterSnapshot([node(1, **EXPIRES), *THREE[1:]], GROUPS, NOW),
            ["warning certificate_expires 1"],
        ),
        (
            ClusterSnapshot(
                [node(1, **EXPIRES | {"certificate_until": NOW}), *THREE[1:]], GROUPS, NOW
            ),
            ["error certificate_expires 1"],
        ),
        (
            ClusterSnapshot(
                [node(n, **EXPIRES | {"authority_until": NOW + DAY}) for n in (1, 2)], [], NOW
            ),
            ["warning authority_expires", "note few_nodes"],
        ),
        (
            ClusterSnapshot(
                [node(n, certificate_until=NOW + 31 * DAY) for n in (1, 2, 3)], GROUPS, NOW
            ),
            [],
        ),
        (
            ClusterSnapshot([node(1, release="0.2"), node(2, release="0.3"), node(3)], GROUPS, NOW),
            ["warning releases_differ"],
        ),
        (
            ClusterSnapshot(THREE, GROUPS, NOW, upgrade="say `raftoral upgrade --finish`"),
            ["note upgrade_open"],
        ),
        # groups
        (
            ClusterSnapshot(
                THREE, [GROUPS[0], group(1, 1, 2, 3, parked_runs=2, difference="odd")], NOW
            ),
            ["error state_differs 1", "warning runs_parked"],
        ),
    ],
)
def test_each_fact_has_its_warning(cluster: ClusterSnapshot, found: list[str]) -> None:
    """Nothing else is warned of, the worst comes first, and each one says what to do."""
    warnings = warnings_of(cluster)
    about = [
        f"{w.severity} {w.code}" + "".join(f" {n}" for n in (w.node, w.group) if n is not None)
        for w in warnings
    ]
    assert about == found
    assert all(w.hint or w.code == "state_differs" for w in warnings)


def test_many_groups_are_one_warning() -> None:
    """A cluster with 32 groups and a dead node has two warnings, not 34; they name the node to start."""
    groups = [group(number, 1, 2, 3) for number in range(33)]
    silent, spare = warnings_of(ClusterSnapshot([*THREE[:2], DEAD], groups, NOW))
    assert silent.text == "node 3 (c) is not responding"
    assert "groups 0, 1, 2, 3, 4 and 28 more will have no majority" in spare.text
    assert spare.hint.startswith("Restart node 3 (c),")


def test_a_removal_is_advised_only_while_a_majority_could_carry_it_out() -> None:
    """Otherwise the way out is a recovery."""
    for nodes, command in (
        ([*THREE[:2], DEAD], "nodes"),
        ([node(1), node(2, alive=False), DEAD], "recover"),
    ):
        hints = " ".join(each.hint for each in warnings_of(ClusterSnapshot(nodes, GROUPS, NOW)))
        assert [each for each in ("nodes", "recover") if f"`raftoral {each} " in hints] == [command]


def test_a_log_has_each_warning_once_when_it_begins_and_once_when_it_is_over() -> None:
    """Numbers in a text make no new warning, and what passes at once is not written at all."""

    def disk(text: str) -> WarningView:
        return WarningView("disk_filling", "warning", text, node=1)

    logged = LoggedWarnings()
    silent = WarningView("node_silent", "warning", "node 2 is not responding", node=2)
    assert logged.update([disk("9 GB left"), silent]) == ([], [])
    assert logged.update([disk("8 GB left")]) == ([disk("8 GB left")], [])
    assert logged.update([disk("7 GB left")]) == ([], [])
    assert logged.update([]) == ([], [disk("8 GB left")])
    assert logged.update([disk("9 GB left")]) == ([], [])
    assert logged.update([disk("9 GB left")]) == ([disk("9 GB left")], [])


FIVE = [*THREE, node(4), node(5)]
ALL = group(0, 1, 2, 3, 4, 5)


@pytest.mark.parametrize(
    ("nodes", "other", "failures"),
    [
        (FIVE, group(1, 1, 2, 3, 4, 5), 2),
        (FIVE, group(1, 1, 2, 3), 1),
        (FIVE, group(1, 1, 2, 3, 4, learners=[5], meant=[1, 2, 3, 4, 5]), 1),
        (FIVE, replace(group(1, 1, 2, 3, 4, 5), member=False, term=0), 0),
        ([*FIVE[:4], node(5, alive=False, stopped=True)], group(1, 1, 2, 3, 4, 5), 1),
        ([*THREE, node(4, alive=False), node(5, alive=False)], group(1, 1, 2, 3), 0),
        ([*THREE, node(4, alive=False), node(5, alive=False)], group(1, 3, 4, 5), -1),
    ],
)
def test_the_weakest_group_says_how_many_failures_are_survived(nodes, other, failures) -> None:
    """Only voters that are up count, also in group 0."""
    assert survives(ClusterSnapshot(nodes, [ALL, other], NOW), {}) == failures


def test_a_node_that_enters_a_group_counts_the_voters_of_its_leader() -> None:
    """Its own copy has no voters yet, and the group must not be left out for that."""
    cluster = ClusterSnapshot(FIVE, [ALL, group(1, meant=[1, 2, 3, 4, 5])], NOW)
    assert survives(cluster, {1: [2, 3, 4, 5]}) == 1
    assert survives(cluster, {}) == 0


def test_no_removal_is_advised_while_a_group_has_no_majority() -> None:
    """Another group is only at risk."""
    nodes = [node(1), node(2, alive=False), DEAD, node(4), node(5)]
    found = warnings_of(ClusterSnapshot(nodes, [group(0, 1, 2, 3, 4, 5), group(1, 1, 2, 3)], NOW))
    assert {each.code: each.hint for each in found}["no_spare"] == "Restart node 2 (b), node 3 (c)"


@pytest.mark.parametrize(
    ("clocks", "codes", "advises"),
    [
        ({1: 0, 3: 900}, ["time_ahead"], True),
        ({1: 0, 3: -240_000}, ["time_ahead", "clocks_differ"], False),
        ({1: 0, 2: 0, 3: -240_000}, ["time_ahead"], False),
    ],
)
def test_setting_the_time_back_is_advised_only_if_the_clocks_agree(clocks, codes, advises):
    """It would be refused otherwise. Of two clocks neither is known to be wrong, so both are named."""
    symptoms = {1: Symptoms(ahead=[[1, 4]])}
    found = warnings_of(ClusterSnapshot(THREE, GROUPS, NOW, symptoms=symptoms, clocks=clocks))
    assert [each.code for each in found] == codes
    assert ("set-time-back" in found[0].hint) == advises
    named = "the clock of node 3 (c) is 240.0 s behind that of node"
    assert all((named in f"{each.text} {each.hint}") != advises for each in found)
