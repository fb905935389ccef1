"""The formats, and how a cluster raises its own."""

from __future__ import annotations

import re
from dataclasses import fields
from itertools import pairwise
from pathlib import Path

import pytest

import raftoral
from raftoral.codec import pack
from raftoral.errors import ReleaseTooOld
from raftoral.formats import FEATURES, NEWEST, OLDEST, RELEASES
from raftoral.ids import NodeId
from raftoral.machines import commands
from raftoral.machines.base import Unreadable
from raftoral.machines.cluster import management
from raftoral.replay import history
from tests.machines.group_zero import Zero

WRITTEN = [Path(__file__).with_name(f"format-{number}.txt") for number in (1, 8, 9, 10)]
"""Every command and event of a format, with its fields. Those of a release never change."""

RENAMED = {"permits.turn": "permits.renewal", "tend.turns": "tend.renewals"}
"""Fields are stored by position, so their names may change."""


def _known() -> set[str]:
    """Return what is written today: each command and event, and each of their fields."""
    found = {kind.tag: [each.name for each in fields(kind)] for kind in commands.ALL}
    found |= {f"event:{tag}": [*kind._fields] for kind, tag in history._TAGS.items()}
    return {*found} | {f"{tag}.{name}" for tag, names in found.items() for name in names}


def _listed(file: Path) -> set[str]:
    rows = [line.split() for line in file.read_text().splitlines()]
    listed = {f"{tag}.{name}" for tag, *names in rows for name in names}
    return {tag for tag, *_ in rows} | {RENAMED.get(each, each) for each in listed}


def test_nothing_is_written_that_the_format_lacks() -> None:
    """A new command, event or field needs a new format."""
    formats = [*map(_listed, WRITTEN)]
    assert all(earlier <= later for earlier, later in pairwise(formats))
    assert formats[-1] == _known()
    assert [*RELEASES] == [*range(OLDEST, NEWEST + 1)]


@pytest.mark.long
def test_every_feature_that_the_source_asks_for_is_in_a_table() -> None:
    """A misspelt name would otherwise raise only in `apply`, and an unused one would rot."""
    source = "\n".join(path.read_text() for path in Path(raftoral.__file__).parent.rglob("*.py"))
    asked = {*re.findall(r'\bsupports\(\s*(?:[^"\n]+, )?"([^"]+)"\s*\)', source)}
    tags = {kind.__name__: kind.tag for kind in commands.ALL}
    asked |= {tags[name] for name in re.findall(r"\bsupports\(.*?(\w+)\.tag\)", source)}
    assert FEATURES.keys() == asked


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
