"""The options of a group of branches."""

from raftoral import ForEach, Parallel, Sleep


def test_a_limit_can_be_set_before_or_after_a_tolerance():
    """Both orders give the same plan, and neither changes the original."""
    for group in (Parallel("p", Sleep("1s"), Sleep("2s")), ForEach("e", ["1s", "2s"], Sleep)):
        assert group.limit(1).tolerate(failures=1).plan == group.tolerate(failures=1).limit(1).plan
        assert group.limit(1).enough(1).plan == group.enough(1).limit(1).plan
        assert group.plan.limit is None
