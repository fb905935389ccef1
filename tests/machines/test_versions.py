"""Group 0: several definitions at once, and which version new runs take."""

from __future__ import annotations

import pytest

from raftoral.ids import Index
from raftoral.kv import Overlay
from raftoral.machines import commands
from raftoral.machines.rebootstrap import reset_topology
from raftoral.registry import catalog
from raftoral.registry.definition import Definition, Interface
from tests.machines.versions import Versions


def test_all_or_none_are_deployed() -> None:
    """A mistake in one leaves the others out as well; the same command again changes nothing."""
    zero = Versions()
    new = ("w", 3, "m3"), ("x", 1, "x1")
    assert zero.deploy_all(*new, ("w", 1, "other"), against=["m2", "", ""])[0] == "refused"
    assert zero.taken() == 2
    assert catalog.find(zero.state, "x", 1) is None
    assert zero.deploy_all(*new, against=["m2", ""])[1] == [["w", 3], ["x", 1]]
    assert len(zero.events) == 2
    assert zero.deploy_all(*new, against=["m2", ""])[1] == [], (
        "the answer was lost, and it is asked again"
    )
    assert zero.taken() == 3
    stands = catalog.state_of(zero.state, "w", 3)
    assert (stands.by, stands.note, stands.state) == ("ann", "why", "active")


def test_one_of_two_who_deploy_a_name_at_once_checks_again() -> None:
    """Both compared their version 3 with version 2; the second one is told about the first."""
    zero = Versions()
    assert zero.deploy_all(("w", 3, "mine"), against=["m2"])[0] == "ok"
    refused = zero.deploy_all(("w", 4, "yours"), against=["m2"])
    assert refused[:2] == ["refused", "definition_refused"]
    assert "w version 3 was deployed during this check" in str(refused[2])


def test_new_runs_take_the_newest_active_version() -> None:
    """To go back is to activate the older one; the newer one retires, and can come back."""
    zero = Versions()
    assert zero.taken() == 2
    assert zero.stand(1, "active") == ["ok"]
    assert zero.taken() == 1
    assert zero.stand(2, "active") == ["ok"]
    assert zero.taken() == 2
    assert zero.stand(2, "retiring") == ["ok"]
    assert zero.taken() == 1
    assert zero.stand(1, "retiring") == ["ok"]
    assert zero.taken() == 0


def test_a_share_of_the_runs_takes_a_version() -> None:
    """The id of a run decides, so that a start that is repeated gets the same version."""
    zero = Versions()
    assert zero.stand(1, "active", 10)[0] == "refused", "the newer one would take them all"
    assert zero.stand(2, "active", 10) == ["ok"]
    taken = [zero.taken(f"r-{each}") for each in range(1_000)]
    assert taken == [zero.taken(f"r-{each}") for each in range(1_000)]
    assert 70 < taken.count(2) < 130
    assert taken.count(1) + taken.count(2) == 1_000


def test_the_number_of_a_removed_version_is_never_given_to_other_code() -> None:
    """It has to retire first. The same code can be deployed again, for a run that came too late."""
    zero = Versions()
    assert zero.stand(2, "removed")[0] == "refused"
    zero.stand(2, "retiring")
    assert zero.stand(2, "removed") == ["ok"]
    assert zero.stand(2, "removed") == ["ok"]
    assert catalog.find(zero.state, "w", 2) is None
    assert zero.deploy(2, meaning="other")[0] == "refused"
    assert zero.deploy(2, meaning="m2")[:2] == ["ok", True]
    assert zero.taken() == 2


@pytest.mark.parametrize(
    ("version", "state", "percent"), [(9, "active", 100), (2, "gone", 100), (2, "active", 0)]
)
def test_a_standing_that_cannot_be_is_refused(version: int, state: str, percent: int) -> None:
    """An unknown version, an unknown state, and no share at all."""
    assert Versions().stand(version, state, percent)[0] == "refused"


# ------------------------------------------------------------------ drafts
def python(version: int, name: str = "p") -> bytes:
    """Return a version of a Python workflow."""
    interface = Interface().encode()
    return Definition(name, version, "python", f"p{version}", "t", "s", interface).encode()


def python_versions(nodes: int) -> Versions:
    """Return a registry with version 1 of the Python workflow `p`, as a node with its code deploys it."""
    zero = Versions()
    for each in range(nodes):
        zero.add(f"n-{each}")
    assert zero.apply(commands.DeployVersion(python(1)))[0] == "ok"
    return zero


def state_of(zero: Versions, version: int) -> str:
    """Return the state of a version of `p`."""
    return catalog.state_of(zero.state, "p", version).state


def test_a_python_version_is_a_draft_until_other_nodes_have_its_code() -> None:
    """The first one has nothing before it that new runs could take; alone, nobody has to be waited for."""
    zero = python_versions(nodes=3)
    assert state_of(zero, 1) == "active"
    zero.apply(commands.DeployVersion(python(2)))
    zero.apply(commands.DeployVersion(python(2)))
    assert state_of(zero, 2) == "draft"
    assert [str(each) for each in catalog.drafts(zero.state)] == ["p version 2"]
    taken = catalog.for_new_runs(zero.state, "p")
    assert taken is not None
    assert taken.version == 1
    for _ in range(2):
        assert zero.apply(commands.Enact("p", 2)) == ["ok"]
    assert state_of(zero, 2) == "active"
    zero.apply(commands.SetStanding("p", 2, "retiring", "bob"))
    zero.apply(commands.Enact("p", 2))
    assert state_of(zero, 2) == "retiring", "an answer that comes late changes nothing"
    alone = python_versions(nodes=1)
    alone.apply(commands.DeployVersion(python(2)))
    assert state_of(alone, 2) == "active"


def test_what_is_deployed_without_its_code_is_a_draft() -> None:
    """The first node that has the code of a first version makes it active."""
    zero = python_versions(nodes=1)
    first = python(1, "q")
    assert zero.apply(commands.DeployAll([first], [""], "ann"))[0] == "ok"
    assert catalog.state_of(zero.state, "q", 1).state == "draft"
    assert catalog.for_new_runs(zero.state, "q") is None
    assert zero.apply(commands.SetStanding("q", 1, "draft", "ann"))[0] == "refused"
    zero.apply(commands.DeployVersion(first))
    assert catalog.state_of(zero.state, "q", 1) == catalog.Standing("active", 1, "ann")


def test_the_versions_that_new_runs_take_are_found() -> None:
    """The newest active one, the one before it if that takes a share only, and drafts."""
    zero = python_versions(nodes=3)
    for version in (2, 3):
        zero.apply(commands.DeployVersion(python(version)))
    zero.apply(commands.Enact("p", 2))
    assert {str(each) for each in catalog.in_use(zero.state)} == {
        "p version 2", "p version 3", "w version 2"
    }  # fmt: skip
    zero.stand(2, "active", 10)
    assert "w version 1" in {str(each) for each in catalog.in_use(zero.state)}


def test_a_restored_cluster_knows_which_versions_were_taken_back() -> None:
    """A bad version must not get new runs again because of a backup."""
    zero = Versions()
    zero.apply(commands.FormCluster("old", 1))
    zero.stand(1, "active")
    restored = Overlay(zero.state)
    reset_topology(restored, Index(99), "new", "n1")
    assert catalog.for_new_runs(restored, "w") == catalog.find(restored, "w", 1)
