"""The way of a request into a group's log, and what becomes of a refusal."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast
from unittest.mock import Mock

import pytest

from raftoral import errors
from raftoral.errors import NodeStopped, ProposalUnknown, RunConflict, Unavailable
from raftoral.ids import GroupId, NodeId
from raftoral.machines import execution
from raftoral.runtime.base.routing import Routing, refusal_of
from tests.virtual import run

if TYPE_CHECKING:
    from raftoral.groups.host import Host
    from raftoral.transport.base import Transport

MACHINES = Path(execution.__file__).parent
OWNERS = {"stale", "early"}
"""What only owners and leaders meet, who look again; no user is told it."""


class FakeHost:
    """Answers proposals one after the other."""

    node = 1

    def __init__(self, *answers: object) -> None:
        self.answers = list(answers)
        self.commands: list[bytes] = []

    async def propose(self, _group: GroupId, command: bytes, timeout: float) -> Any:
        """Give the next answer, or raise it."""
        assert timeout > 0
        self.commands.append(command)
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer


def routing(host: FakeHost, timeout_s: float = 5.0) -> Routing:
    """Return the ways from a node over that host."""
    return Routing(
        cast("Host", host), cast("Transport", Mock()), timeout_s=timeout_s, election_s=1.0
    )


class Dealing(Routing):
    """The ways of node 1 to groups whose members a test names."""

    def __init__(self, members: dict[int, list[int]]) -> None:
        super().__init__(
            cast("Host", FakeHost()), cast("Transport", Mock()), timeout_s=1, election_s=1
        )
        self.members = members

    def is_here(self, group: GroupId) -> bool:
        """Tell whether node 1 is a member."""
        return 1 in self.members[group]

    def reachable_members(self, group: GroupId) -> list[NodeId]:
        """Return the other members."""
        return [NodeId(each) for each in self.members[group] if each != 1]


def test_what_concerns_all_groups_is_asked_once_a_node() -> None:
    """32 groups on nine nodes: each is asked once, and where one is silent, others answer for it."""
    members = {group: [1 + (group + n) % 9 for n in (0, 1, 3)] for group in range(1, 33)}
    silent: set[int] = set()
    asked: list[int] = []

    async def ask(node: NodeId, groups: list[GroupId]) -> list[GroupId]:
        assert all(node in members[group] for group in groups)
        asked.append(node)
        if node in silent:
            raise ProposalUnknown("no answer")
        return groups

    def answers() -> list[GroupId]:
        asked.clear()
        pages = asyncio.run(Dealing(members).gather_groups(ask, map(GroupId, members)))
        return sorted(group for page in pages for group in page)

    assert answers() == [*members]
    assert len(asked) == len({*asked}) < 6
    assert 1 in asked, "what is here is read here"
    silent = {*asked[:2]} - {1}
    assert answers() == [*members]
    assert all(asked.count(NodeId(each)) == 1 for each in silent)
    silent = {*members[32]}
    with pytest.raises(Unavailable, match="no member of group"):
        answers()


@pytest.mark.parametrize(("members", "keyless"), [([1], 1), ([1, 2, 3], 1), ([2, 3], 2)])
def test_a_missing_key_is_not_blamed_on_the_network(members: list[int], keyless: int) -> None:
    """The error of a member without the key is raised only if no other member responds."""

    async def ask(node: NodeId, _groups: list[GroupId]) -> NodeId:
        if node == 4:
            return node
        raise errors.CodecFailed("no key") if node == keyless else Unavailable("down")

    with pytest.raises(errors.CodecFailed, match="no key"):
        asyncio.run(Dealing({1: members}).gather_groups(ask, [GroupId(1)]))
    assert asyncio.run(Dealing({1: [*members, 4]}).gather_groups(ask, [GroupId(1)])) == [4]


def test_every_refusal_of_a_machine_is_an_error_of_its_own() -> None:
    """Each code that stands in a machine is that of an error class."""
    known = errors.message_only_errors()
    text = "".join(path.read_text() for path in MACHINES.rglob("*.py"))
    codes = set(re.findall(r'Refused\(\s*"(\w+)"', text))
    codes |= set(re.findall(r'\["refused", "(\w+)"', text))
    assert len(codes) > 8
    assert codes - known.keys() == OWNERS
    for code in codes - OWNERS:
        error = refusal_of(["refused", code, "what to do"])
        assert (type(error), str(error)) == (known[code], "what to do")


def test_a_proposal_whose_fate_is_unknown_is_repeated() -> None:
    """The same bytes are proposed until there is an answer."""
    host = FakeHost(ProposalUnknown("lost"), ProposalUnknown("lost"), ["ok", 1])
    result = asyncio.run(routing(host).propose(GroupId(1), b"command"))
    assert result == ["ok", 1]
    assert host.commands == [b"command"] * 3


def test_a_slot_that_moves_is_waited_for() -> None:
    """A group that does not own the slot yet is asked again; at last it is told."""
    moving = ["refused", "wrong_group", "slot 7 belongs to another group"]
    host = FakeHost(moving, moving, ["ok"])
    assert asyncio.run(routing(host).propose(GroupId(1), b"c")) == ["ok"]
    with pytest.raises(errors.WrongGroup):
        run(routing(FakeHost(moving), timeout_s=-1.0).propose(GroupId(1), b"c"))


def test_a_refusal_and_a_stop_are_told_at_once() -> None:
    """Nothing is repeated that was refused, or that this node can bring nowhere any more."""
    refused = FakeHost(["refused", "run_conflict", "taken"])
    with pytest.raises(RunConflict, match="taken"):
        run(routing(refused).propose(GroupId(1), b"c"))
    stopped = FakeHost(NodeStopped("this node was stopped"))
    with pytest.raises(NodeStopped):
        run(routing(stopped).propose(GroupId(1), b"c"))
    unknown = FakeHost(ProposalUnknown("lost"))
    with pytest.raises(Unavailable):
        run(routing(unknown, timeout_s=-1.0).propose(GroupId(1), b"c"))
    assert [len(each.commands) for each in (refused, stopped, unknown)] == [1, 1, 1]
