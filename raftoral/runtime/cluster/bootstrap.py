"""Who founds a cluster, when equal processes start together and none of them has data.

Owns the rules, without clock, disk or network. Each node promises to wait for one founder, and stores that
before it says so. Only seeds can be founders, since all nodes hear the seeds; they are named by their
addresses, and the smallest that is heard is promised. A node founds if enough nodes have promised to wait
for it: as many as are expected, and a majority of the seeds.

Two clusters cannot come of this. A seed never promises an address above its own, so a promise only passes
to smaller ones, and a seed that promised another one has given up founding for good. A node leaves the seed
that it promised only after that one gave up. So of two founders, whose majorities share a seed, one had
given up. What the rules rest on: an address is one node at a time, and no disk is lost in the second of the
founding.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence


class Newcomer(NamedTuple):
    """What a node without a cluster says: its address, and that of the founder that it waits for."""

    address: str
    promised: str = ""


def promise(me: Newcomer, seeds: Sequence[Newcomer | None]) -> Newcomer:
    """Return what this node says from now on; store it before it is said.

    ``seeds`` has what each seed says, this node perhaps among them; None for one that is silent.
    """
    known = {each.address: each for each in seeds if each is not None}
    if me.promised == me.address:
        chosen = min([me.address, *known])
    elif me.promised:
        founder = known.get(me.promised)
        chosen = (founder and founder.promised) or me.promised
    elif 2 * len(known) > len(seeds) and (min(known) <= me.address or None not in seeds):
        chosen = min(
            known
        )  # A silent seed might be this node itself, which must not promise upwards.
    else:
        chosen = ""
    return me._replace(promised=chosen)


def may_found(
    me: Newcomer, seeds: Sequence[Newcomer | None], others: Iterable[Newcomer], expect: int
) -> bool:
    """Tell whether enough nodes wait for this one, itself among them; ``others`` asked here lately."""
    heard = (me, *others, *(each for each in seeds if each is not None))
    waiting = {each.address for each in heard if each.promised == me.address}
    seats = sum(each is not None and each.address in waiting for each in seeds)
    return me.address in waiting and len(waiting) >= expect and 2 * seats > len(seeds)
