"""What may be written while nodes of the release before are in the cluster."""

from __future__ import annotations

import re
from dataclasses import fields
from pathlib import Path

import pytest

import raftoral
from raftoral.codec import pack
from raftoral.errors import ReleaseTooOld
from raftoral.formats import FEATURES, NEEDS, NEWEST, OLDEST, RELEASES, supports
from raftoral.ids import Epoch, NodeId, RunId
from raftoral.lang import verify
from raftoral.machines import commands
from raftoral.machines.base import Unreadable
from raftoral.machines.cluster import management
from raftoral.replay import history
from tests.machines.group_zero import Zero

FIRST = Path(__file__).with_name("format-1.txt")
"""Every command and event of the first format, with its fields. It never changes."""


def _known() -> set[str]:
    """Return what is written today: each command and event, and each of their fields."""
    found = {kind.tag: [each.name for each in fields(kind)] for kind in commands.ALL}
    found |= {f"event:{tag}": [*kind._fields] for kind, tag in history._TAGS.items()}
    return {*found} | {f"{tag}.{name}" for tag, names in found.items() for name in names}


def test_whatever_is_new_is_in_the_table() -> None:
    """A command, an event or a field that the first format lacks has the format that it needs."""
    first: set[str] = set()
    for line in FIRST.read_text().splitlines():
        tag, *names = line.split()
        first |= {tag, *(f"{tag}.{name}" for name in names)}
    new = _known() - first
    assert {
        name for name in new if name not in NEEDS and name.partition(".")[0] not in NEEDS
    } == set()
    assert NEEDS.keys() <= new
    assert first <= _known(), "nothing that was ever written is forgotten"
    assert [*RELEASES] == [*range(OLDEST, NEWEST + 1)]


@pytest.mark.long
def test_every_feature_that_the_source_asks_for_is_in_a_table() -> None:
    """A misspelt name would otherwise raise only during an upgrade, and an unused one would rot."""
    source = "\n".join(path.read_text() for path in Path(raftoral.__file__).parent.rglob("*.py"))
    asked = {*re.findall(r'\bsupports\(\s*(?:[^"\n]+, )?"([^"]+)"\s*\)', source)}
    asked |= {*re.findall(r'\breleases\.require\("([^"]+)"', source)}
    asked |= {f"rwf:{form}" for form in re.findall(r'new_forms\.add\("([^"]+)"', source)}
    asked |= {
        f"rwf:{form}" for form in (*verify._NEW_STATEMENTS.values(), *verify._REQUESTS.values())
    }
    asked |= {f"rwf:{form}" for form in verify._NEW_PRIMITIVES.values()}
    assert FEATURES.keys() <= asked <= FEATURES.keys() | NEEDS.keys()
    assert not FEATURES.keys() & NEEDS.keys()
    assert [supports(number, "idle_frames") for number in (2, 3, NEWEST)] == [False, True, True]


def test_the_newest_part_of_a_command_says_what_it_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fields count if they are in use, and so does what is inside of others."""
    add = commands.AddNode("x", "n", "a:1", "")
    assert commands.needed_format(add.encode()) == OLDEST
    again = commands.AddNode("x", "n", "a:1", "", NodeId(3)).encode()
    assert commands.needed_format(again) == 2
    assert commands.needed_format(commands.Many([add.encode(), again]).encode()) == 2
    ended = history.encode(history.TimerFired("nap"))
    settle = commands.Settle(RunId("r"), Epoch(1), 0, b"", [ended]).encode()
    assert commands.needed_format(settle) == OLDEST
    monkeypatch.setitem(NEEDS, "event:fired", 7)
    assert commands.needed_format(settle) == 7


def test_the_format_goes_up_only_with_all_nodes() -> None:
    """A node that joined meanwhile has not said that it can read it."""
    zero = Zero(number=OLDEST)
    first, second = (zero.add(nonce)[1] for nonce in "ab")
    assert zero.apply(commands.UseFormat(2, "0.3", [first]))[:2] == ["refused", "stale"]
    assert management.cluster_format(zero.state) == OLDEST
    assert zero.apply(commands.UseFormat(2, "0.3", [first, second])) == ["ok"]
    assert zero.apply(commands.UseFormat(1, "0.2", [first, second])) == ["ok"]
    assert management.cluster_format(zero.state) == 2


def test_a_format_that_is_too_new_is_no_refusal() -> None:
    """The node has to stop, before it applies what follows in another way than the others."""
    zero = Zero(number=OLDEST)
    zero.apply(commands.UseFormat(NEWEST + 1, "9.1", []))
    assert zero.events == (Unreadable("a switch to the format of release 9.1"),)


def test_a_name_is_free_again_as_all_nodes_of_the_cluster_see_it() -> None:
    """In the first format a node that leaves keeps its name until it is gone."""
    zero = Zero(number=OLDEST)
    for name in ("one", "two"):
        zero.add(name, name)
    zero.remove(2, 1)
    assert zero.add("c", "two")[0] == "refused"
    zero.apply(commands.UseFormat(2, "0.3", [NodeId(1), NodeId(2)]))
    assert zero.add("c", "two") == ["ok", 3]


def test_an_event_with_a_new_field_is_not_taken_for_damage() -> None:
    """It says which event of a newer release it is."""
    with pytest.raises(ReleaseTooOld, match="event `fired`"):
        history.decode_untrusted(pack(["fired", "nap", False, "a new field"]))
