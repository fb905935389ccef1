"""The format that a node states in the entries of execution groups."""

from raftoral import Registry, Sleep, durable
from raftoral.formats import NEWEST, first_format
from raftoral.machines import entry_format
from raftoral.runtime.cluster import registration
from tests.harness.runs.virtual_stage import VirtualStage


@durable
def nap():
    """Wait for a second."""
    yield from Sleep("1s")


def test_entries_state_their_format_as_soon_as_the_upgrade_is_finished(monkeypatch):
    """Before that a node can be rolled back, so none does."""
    monkeypatch.setattr(registration, "NEWEST", first_format("entry_formats") - 1)
    stage, split, stated = VirtualStage(), entry_format.split, set()

    def observe(entry):
        stated.add(split(entry)[0])
        return split(entry)

    async def main():
        await stage.start(Registry(workflows=[nap], lint=False))
        await stage.node.run(nap, id="before")
        assert stated == {entry_format.UNSTATED}
        await stage.node.finish_upgrade()
        stated.clear()
        await stage.node.run(nap, id="after")
        assert stated == {NEWEST}

    monkeypatch.setattr(entry_format, "split", observe)
    assert stage.run(main()) == []
