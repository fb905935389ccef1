import pytest

from raftoral.interface.park_codes import park_code
from raftoral.machines import commands
from raftoral.machines.records import park_kinds
from raftoral.machines.records.park_kinds import Kind
from raftoral.owner.obstacles import TABLE, WITHHELD, Handling, Obstacle, Obstacles
from raftoral.runtime.definitions.checking.reading import _copy_of
from tests.golden.reasons import PARKS
from tests.machines.group import Group

KINDS_WITHOUT_OWNER = [*Kind][[*Kind].index(Kind.UNASSIGNED) :]


def parked(obstacle):
    """Return a group whose only member has reported an obstacle of its only run."""
    group = Group(1, cluster_format=8)
    group.start()
    run, kind = group.run(), obstacle.kind.value
    if obstacle.kind in KINDS_WITHOUT_OWNER:
        group.apply(commands.HandOver(run.id, run.epoch, obstacle.text, 0, kind=kind))
    else:
        group.apply(commands.Park(run.id, run.epoch, obstacle.text, kind))
    return group


def test_each_kind_that_an_owner_reports_has_a_row():
    """Only the group knows that no member is up, or that no version accepts a start."""
    assert {*Kind} - {*TABLE} == {Kind.UNASSIGNED, Kind.REFUSED_START}


@pytest.mark.sampled
@pytest.mark.parametrize("kind", TABLE)
def test_the_release_check_reads_the_kind_and_not_the_text(kind):
    """So it decides alike with encryption, and if the text quotes the sentence of another kind."""
    texts = WITHHELD, "a step computes for 1 s; its clean-up has already run"
    groups = [parked(Obstacle(kind, text)) for text in texts]
    assert [park_kinds.of_reason(each.run()) for each in groups] == [kind, kind]
    encrypted, plain = (_copy_of(each.state, each.run()) for each in groups)
    assert encrypted == plain
    assert plain.has_cleaned_up == (kind is Kind.BUG_AFTER_CLEANUP)
    assert plain.lacks_code == (kind is Kind.UNREGISTERED_WORKFLOW)
    assert bool(plain.unreadable) == (kind in (Kind.SLOW_CODE, Kind.CRASHING_CODE))


@pytest.mark.sampled
@pytest.mark.parametrize(("code", "owner", "text"), [p for p in PARKS if p[0] != "missing_rows"])
def test_a_stored_kind_gives_the_code_of_its_sentence(code, owner, text):
    """A withheld text has the general code, as it had before kinds were stored. A lost commit has no kind."""
    kind = park_kinds.of_sentence(text, is_refused=not owner)
    assert park_code("reworded", kind, is_refused=not owner) == code
    assert park_code(WITHHELD, kind, is_refused=not owner) == ("bug" if owner else "missing_code")


def test_a_kind_ends_with_its_reason():
    """An unknown one is refused."""
    group = parked(Obstacle(Kind.SLOW_CODE, "slow"))
    group.apply(commands.Resume("r"))
    assert (group.run().fault_kind, park_kinds.of_reason(group.run())) == ("", None)
    assert group.apply(commands.Park("r", group.run().epoch, "why", "new"))[0] == "refused"
    group = parked(Obstacle(Kind.MISSING_ACTIVITY, "missing"))
    group.apply(commands.HandOver("r", group.run().epoch, "", 1))
    assert (group.run().refusal_kind, park_kinds.of_reason(group.run())) == ("", None)


def test_a_new_epoch_keeps_what_the_code_causes():
    """A stall and an unreadable message may have ended meanwhile."""
    obstacles = Obstacles()
    for kind in (Kind.STALLED, Kind.UNREADABLE_MESSAGE, Kind.INCOMPLETE_CODE):
        obstacles.add(kind, "why")
    obstacles.end_epoch()
    assert [*obstacles] == [Handling.HAND_OVER_VERSION]
