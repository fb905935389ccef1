"""Warns if the loss of one zone would stop a group; see `raftoral.machines.cluster.zones`.

A *zone* is a set of nodes that may fail together, such as a rack. With nodes in the zones a, a and b, the loss of zone
a leaves no majority, and only another node helps (``zones_too_small``). With nodes in a, a, b and c, a group on the
first three has the same weakness, but the cluster moves a voter by itself (``zone_critical``).
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final, Literal

from raftoral.ids import NodeId
from raftoral.interface.explanations import with_verb
from raftoral.interface.views import WarningView
from raftoral.machines.cluster import management, zones

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftoral.interface.views import GroupView
    from raftoral.kv import Reader

ZONES_MIN: Final = 3
"""With fewer zones, some zone has half of a group's voters wherever they are. The weakness is then only a note."""


def zone_warnings(topology: Reader, groups: Iterable[GroupView]) -> Iterator[WarningView]:
    """Warn of zones without which a group's current voters have no majority, and say what helps.

    ``topology`` reads the cluster's metadata. The zone of a node that has none is "".
    """
    zone_of = management.zones_of(topology)
    if not any(zone_of.values()):
        return
    # The zone of each node that may vote, such as ["a", "a", "b"].
    voting = [zone_of[each] for each in management.may_vote(topology)]
    if not (named := {*voting} - {""}):
        return
    if unnamed := voting.count(""):
        text = f"{with_verb(unnamed, 'node', 'has', 'have')} no zone; such nodes count as one further zone"
        yield WarningView("zone_missing", "note", text, "Start every node with --zone")
    critical = {
        zone
        for group in groups
        for zone in zones.critical([zone_of.get(NodeId(each), "") for each in group.members])
    }
    if not critical:
        return
    severity: Literal["warning", "note"] = "warning" if len(named) >= ZONES_MIN else "note"
    text = f"the loss of {_zones(critical, 'or')} would leave a group without a majority"
    replicas = management.replicas(topology)
    size = min(replicas, len(voting))
    # A zone may have fewer than half of a group's voters. `capacity` counts the nodes that are usable within that
    # limit: 2 for the zones a, a and b, where 3 are needed.
    if zones.capacity(voting, size) < size:
        yield WarningView("zones_too_small", severity, text, _what_to_add(voting, replicas))
        return
    hint = "Voters move by themselves while the nodes are up; `raftoral groups --why` shows the progress"
    yield WarningView("zone_critical", severity, text, hint)


def _what_to_add(voting: list[str], replicas: int) -> str:
    """Describe the fewest further nodes with which every zone can be lost."""
    limit, missing = zones.limit(replicas), replicas - zones.capacity(voting, replicas)
    noun = "nodes" if missing > 1 else "node"
    advice = f"Add {missing} {noun} with a data folder"
    if full := [zone for zone, count in Counter(voting).items() if count >= limit]:
        advice += f", outside {_zones(full, 'and')}"
    return f"{advice}. A zone can hold at most {limit} of a group's {replicas} replicas"


def _zones(names: Iterable[str], conjunction: str) -> str:
    described = (f"zone {each!r}" if each else "the nodes without a zone" for each in sorted(names))
    return f" {conjunction} ".join(described)
