"""Which keys group 0 makes active."""

from __future__ import annotations

from raftoral.ids import Index, NodeId
from raftoral.machines.cluster import encryption_keys
from raftoral.machines.commands import ReportKeys
from raftoral.machines.rebootstrap import reset_topology
from tests.machines.group_zero import Zero


class Keyed(Zero):
    """Three nodes; each letter is a key."""

    def __init__(self) -> None:
        super().__init__()
        for nonce in "xyz":
            self.add(nonce)

    def report(self, node: int, ids: str, source: str = encryption_keys.FILE) -> str:
        """Report the keys of a node, and return the active ones."""
        assert self.apply(ReportKeys(NodeId(node), source, [*map(str.encode, ids)])) == ["ok"]
        return b"".join(encryption_keys.active_ids(self.state)).decode()


def test_a_key_is_active_once_all_nodes_with_a_file_have_it() -> None:
    """A node that has not reported lacks it; a key that was overtaken meanwhile never becomes active."""
    zero = Keyed()
    assert [zero.report(1, "a"), zero.report(2, "a"), zero.report(1, "abc")] == ["a"] * 3
    assert zero.report(2, "abc") == "a"
    assert zero.report(3, "", encryption_keys.CUSTOM) == "ac"
    assert zero.report(1, "cd") == "ac"


def test_the_record_starts_with_the_keys_in_the_files() -> None:
    """Any of them may have encrypted before; not so those of a node that joins later."""
    zero = Keyed()
    assert [zero.report(1, "ab"), zero.report(2, "ac"), zero.report(3, "a")] == ["ab", "abc", "abc"]
    zero.add("late")
    assert zero.report(4, "az") == "abc"
    assert zero.apply(ReportKeys(NodeId(9), encryption_keys.FILE, []))[0] == "refused"


def test_a_restore_keeps_the_active_keys_and_no_report() -> None:
    """So that a missing key is still noticed."""
    zero = Keyed()
    for node in (1, 2, 3):
        zero.report(node, "ab")
    node = reset_topology(zero.state, Index(zero.index), "new", "")
    assert encryption_keys.reports(zero.state, [NodeId(1), node]) == {}
    assert zero.report(node, "b") == "ab"
