"""The offers in group 0."""

from raftoral.codec import pack_record
from raftoral.ids import Index
from raftoral.machines.cluster import offers
from raftoral.machines.commands import AddOffers, SetOffers
from raftoral.machines.rebootstrap import reset_topology
from raftoral.registry.offers import Offer
from tests.machines.accepted import join
from tests.machines.versions import Versions


def offer(number, queue=""):
    """Return an offer with one of many signatures."""
    return Offer("charge", (), f"{number:016x}", queue, False, False, 0)


def add(zero, one):
    """Record a worker's offer."""
    zero.apply(AddOffers([one.name], [one.signature], [pack_record(one)]))


def test_the_newest_offer_of_each_recent_signature_is_kept():
    """A rollback makes an earlier one the first again."""
    zero = Versions()
    for number in range(20):
        add(zero, offer(number))
    add(zero, offer(18, "slow"))
    assert offers.of_workers(zero.state) == [
        offer(18, "slow"),
        *map(offer, [19, *range(17, 3, -1)]),
    ]


def test_a_restore_keeps_only_the_offers_of_workers():
    """Those of an unknown node are never stored."""
    zero = Versions()
    node = join(zero, "first")
    for each in node, 99:
        zero.apply(SetOffers(each, [pack_record(offer(1))], []))
    add(zero, offer(2))
    assert [*offers.of_nodes(zero.state)] == [node]
    reset_topology(zero.state, Index(zero.index), "restored", "a")
    assert (offers.of_nodes(zero.state), offers.of_workers(zero.state)) == ({}, [offer(2)])
