"""The order of the phases of a round."""

from raftoral.runtime.execution.phases import PhaseBatch


def test_each_phase_is_done_for_all_before_the_next_and_once():
    """Outside a block, work is done at once."""
    together, done = PhaseBatch(), []

    def looking(name):
        def look():
            done.append(f"look {name}")
            together.do(lambda: done.append(f"flush {name}"))

        return look

    one, two = looking(1), looking(2)
    with together:
        for work in (one, two, one):
            with together:
                together.do(work)
        assert done == []
    together.do(two)
    assert done == ["look 1", "look 2", "flush 1", "flush 2", "look 2", "flush 2"]
