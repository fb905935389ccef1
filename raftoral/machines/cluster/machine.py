"""The state machine of group 0: it applies each committed command, or passes it to the module of its subject.

Group 0 is the Raft group that every node is a member of. It stores what rarely changes: the nodes, the members of the
other groups, the deployed workflows and the API's tokens. `raftoral.machines.cluster.management` lists its keys, and
`raftoral.machines.commands` describes each command.

Every replica must reach the same state. So `apply` reads no clock, and accepts any input: an invalid command gets a
refusal as its result. An exception would stop all nodes, at every restart. Beside the result, `apply` returns events,
from which the node learns what has changed.

The other Raft groups, which hold the runs, are the *execution groups*. The cluster's *format* is a number that says
which features its stored data may use, so that nodes of different releases can work together during an upgrade.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.codec import pack_record
from raftoral.errors import ReleaseTooOld, UsageError
from raftoral.formats import NEWEST
from raftoral.machines import commands, group_time
from raftoral.machines.base import Unreadable, ok_result, refused_result
from raftoral.machines.cluster import (
    added_groups,
    deploys,
    dev_clock,
    encryption_keys,
    management,
    membership,
    offers,
    outbox_claims,
    outbox_relays,
    reopening,
    schedule_votes,
    token_secret,
    tokens,
    worker_outboxes,
)
from raftoral.machines.cluster.management import (
    ABSENT,
    CLUSTER,
    CODEC,
    FORMAT,
    GROUPS_MAX,
    REPLICAS,
    ClockAdvanced,
    Event,
    Result,
    TopologyChanged,
)
from raftoral.registry import catalog_changes, names
from raftoral.registry.canary import Outcomes

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.ids import Index, Millis
    from raftoral.kv import Reader, Transaction


class Management:
    """The `raftoral.machines.base.StateMachine` of group 0. All its state is in the transaction."""

    def apply(
        self, index: Index, at: Millis, command: bytes, txn: Transaction
    ) -> tuple[Result, Sequence[Event]]:
        """Apply one committed command, with the leader's timestamp ``at``. Return its result and its events."""
        # Store the timestamp. `now` is the date that it stands for, which is earlier if the clock has been set back.
        now, _ = group_time.advance(txn, at)
        try:
            match commands.decode(command):
                # The cluster and its groups
                case commands.FormCluster() as form:
                    return _form_cluster(txn, form)
                case commands.SetReplicas(count):
                    _put_replicas(txn, count)
                    return ok_result(), (TopologyChanged(),)
                case commands.AddGroups(count):
                    return membership.add_groups(txn, count)
                # A node reports that it has stored the new number of groups on its disk.
                case commands.KnowsGroups(node_id, count):
                    added_groups.add_aware(txn, node_id, count)
                    return ok_result(), ()
                case commands.Sealed(count):
                    # The older groups have passed their share of new run ids on, so the growth is complete.
                    added_groups.finish(txn, count)
                    return ok_result(), ()
                case commands.Promoted(group, node_id):
                    # The group's new member has caught up. Delete the key that names it as being added.
                    if management.incoming_node(txn, group) == node_id:
                        txn.delete(b"i/" + group.to_bytes(4, "big"))
                    return ok_result(), ()
                # Clocks, the secret of callbacks, and the data format
                # An operator corrects a clock that has run ahead. `by` is the correction in milliseconds, or 0.
                case commands.SetTimeBack(to):
                    if by := group_time.set_back(txn, to):
                        # Tokens expire by the real time, without the advances of a development clock.
                        tokens.set_back(txn, to - dev_clock.offset(txn), by)
                        catalog_changes.set_back(txn, to, by)
                    return ok_result(by), ()
                case commands.AdvanceClock() as advance:
                    dev_clock.advance(txn, advance, nodes=len([*management.nodes(txn)]))
                    return ok_result(), (ClockAdvanced(),)
                case commands.SetTokenSecret() as secret:
                    token_secret.store(txn, secret, group_time.log_time(txn))
                    return ok_result(), ()
                case commands.UseFormat() as use:
                    return _use_format(txn, use)
                # Nodes, and the members of groups
                case commands.AddNode() as add:
                    return membership.add_node(txn, add)
                case commands.MoveNode() as move:
                    return membership.move_node(txn, move)
                case commands.RemoveNode() as remove:
                    return membership.remove_node(txn, remove)
                # Give the groups that lack voters more, from among the nodes that are up.
                case commands.FillGroups(living):
                    return membership.fill_groups(txn, living)
                # A group reports which members it has now.
                case commands.Placed() as placement:
                    return membership.record_placement(txn, placement)
                case commands.MoveMember() as swap:
                    return membership.move_member(txn, swap)
                case commands.Seat() as seat:
                    # A seat is a membership without a vote, by which a node can execute a group's runs.
                    return membership.change_seat(txn, seat)
                # A node that has left a group reports that it has deleted that group's data.
                case commands.Closed() as closed:
                    return membership.record_closed(txn, closed)
                case commands.SetZone(node_id, zone):
                    return membership.set_zone(txn, node_id, zone)
                # Record the voters that have been silent for long, so that others vote in group 0 in their place.
                case commands.SetAbsent(absent):
                    absent_voters = {*absent}.intersection(management.may_vote(txn))
                    txn.put(ABSENT, pack_record(sorted(absent_voters)))
                    return ok_result(), (TopologyChanged(),)
                # Finish removing a node, once it is no longer a member of any execution group.
                case commands.ForgetNode(node_id):
                    return membership.forget_node(txn, node_id)
                # Versions of workflows
                case commands.DeployVersion(definition):
                    return deploys.deploy(txn, index, now, definition)
                case commands.AmendVersion(definition, instead_of):
                    return deploys.amend(txn, index, definition, instead_of)
                case commands.DeployAll() as deploy:
                    return deploys.deploy_all(txn, index, now, deploy)
                # Activate, retire or remove a version.
                case commands.SetStanding() as new:
                    return deploys.set_standing(txn, now, new)
                # Withdraw a version that is on trial, because ``bad`` of ``total`` runs have gone wrong.
                case commands.RollBack(name, version, since, bad, total):
                    seen = Outcomes(bad, total)
                    return ok_result(
                        catalog_changes.roll_back(txn, name, version, since, seen, now)
                    ), ()
                # Let new runs start on a version that was stored as a draft.
                case commands.Enact(name, version):
                    catalog_changes.enact(txn, name, version, now)
                    return ok_result(), ()
                # A node may run code that was edited without a new version number.
                case commands.AcceptCode() as accept:
                    return deploys.accept_code(txn, accept)
                # Record the members of a release's enums and unions, by which a later rename is recognized.
                case commands.RecordNames(groups, workflows, enums):
                    names.record(txn, groups, dict(zip(workflows, enums, strict=False)))
                    return ok_result(), (TopologyChanged(),)
                # What nodes and workers have. An *offer* is the record that a process can run an activity.
                case commands.SetOffers() as offered:
                    # A late command of a node that has left is ignored, here and in the next case.
                    if management.node(txn, offered.node) is not None:
                        offers.set_for_node(txn, offered)
                        # The command also lists the node's workflows, which decide on which schedules it has a vote.
                        schedule_votes.decide(txn)
                    return ok_result(), (TopologyChanged(),)
                # A node's declaration of a schedule is its *vote* on that schedule's settings.
                case commands.DeclareSchedules() as declared:
                    if management.node(txn, declared.node) is not None:
                        schedule_votes.record(txn, declared)
                    return ok_result(), (TopologyChanged(),)
                # A *worker* is a process that runs activities without being a node.
                case commands.AddOffers() as added:
                    offers.add_for_workers(txn, added)
                    return ok_result(), (TopologyChanged(),)
                case commands.ForgetOffers(name):
                    offers.forget_for_workers(txn, name)
                    # The name may be that of an outbox instead; see below.
                    outbox_relays.forget(txn, name)
                    return ok_result(), (TopologyChanged(),)
                # An *outbox* is a table in the application's database, whose rows are delivered as starts and signals.
                case commands.MarkOutboxes() as marked:
                    worker_outboxes.mark(txn, marked)
                    return ok_result(), ()
                # Record that some process, a *relay*, delivers an outbox.
                case commands.NoteRelay() as relay:
                    outbox_relays.add(txn, relay)
                    return ok_result(), ()
                case commands.Reopen():
                    # After a restore, an operator lets the cluster continue, and deliver the outboxes that seemed to be
                    # another cluster's.
                    reopening.reopen(txn, now)
                    outbox_claims.release_all(txn)
                    return ok_result(), ()
                # Record that an outbox is this cluster's, or that it seems to be another's and must await `Reopen`.
                case commands.ClaimOutbox() as claimed:
                    outbox_claims.claim(txn, claimed)
                    return ok_result(), ()
                # API tokens and encryption
                case commands.AddToken() as token:
                    tokens.add(txn, now - dev_clock.offset(txn), token)
                    return ok_result(), ()
                case commands.UseCodec(mark):
                    # The mark is a fingerprint of the encryption keys, and the first one that is stored stays.
                    if management.codec_mark(txn) not in (b"", mark):
                        why = "this cluster uses different encryption keys; start the node with its key file"
                        return refused_result("codec_failed", why), ()
                    txn.put(CODEC, mark)
                    return ok_result(), ()
                case commands.ReportKeys() as report:
                    # The last argument lists the current members, which are stored under ``n/``.
                    encryption_keys.report(txn, report, management.node_ids(txn, b"n/"))
                    return ok_result(), ()
                case commands.Revoke() as revoked:
                    tokens.revoke(txn, revoked)
                    return ok_result(), ()
                case commands.Legacy(inner) if stored := txn.get(FORMAT):
                    # An entry from the log of release 0.1.0 must apply as it did then. The handlers behave so in the
                    # first format, which is stored as no key. The migration has stored a later one, so hide that.
                    txn.delete(FORMAT)
                    outcome = self.apply(index, at, inner, txn)
                    txn.put(FORMAT, stored)
                    return outcome
                case other:
                    return refused_result("usage", f"group 0 knows no `{other.tag}`"), ()
        except UsageError as error:
            return refused_result(error.code, str(error)), ()
        # A newer release has written the command. `Unreadable` makes this node discard its writes and stop.
        except ReleaseTooOld as error:
            return refused_result(error.code, str(error)), (Unreadable(str(error)),)

    def clock(self, reader: Reader) -> Millis:
        """Return the timestamp of the last applied entry."""
        return group_time.log_time(reader)


def _form_cluster(txn: Transaction, form: commands.FormCluster) -> tuple[Result, Sequence[Event]]:
    """Create the cluster, unless it exists, and return its id."""
    name, count = form.cluster, form.groups
    formed = management.cluster(txn)
    if formed is not None:
        # A node with ``--groups`` proposes this command at every start, to check that option. Its setting may be from
        # before groups were added, so any number that the cluster has had is accepted.
        if count in management.group_counts(txn):
            cluster_id, _ = formed
            return ok_result(cluster_id), ()
        raise UsageError(
            f"this cluster has {len(management.groups(txn))} execution groups, and --groups cannot change that to "
            f"{count}; omit it. `raftoral groups --grow-to N` adds groups"
        )
    if not 1 <= count <= GROUPS_MAX:
        raise UsageError(f"a cluster has 1 to {GROUPS_MAX} execution groups, not {count}")
    management.check_replicas(form.replicas)
    _put_format(txn, form.format)
    _put_replicas(txn, form.replicas)
    txn.put(CLUSTER, pack_record([name, count]))
    for group in range(1, count + 1):
        # ``g/<id>`` lists a group's voters. It starts empty, and is filled as nodes join.
        txn.put(b"g/" + group.to_bytes(4, "big"), pack_record([]))
    return ok_result(name), (TopologyChanged(),)


def _put_replicas(txn: Transaction, count: int) -> None:
    """Store the number of voters of each execution group. The default is stored as no key."""
    management.check_replicas(count)
    if count != commands.REPLICAS:
        txn.put(REPLICAS, bytes([count]))
    elif txn.get(REPLICAS):
        txn.delete(REPLICAS)


def _use_format(txn: Transaction, command: commands.UseFormat) -> tuple[Result, Sequence[Event]]:
    """Raise the cluster's format, which limits what nodes may write, if every node has confirmed that it reads it."""
    if command.format > NEWEST:
        raise ReleaseTooOld(f"a switch to the format of release {command.release}")
    if not {each.id for each in management.nodes(txn)} <= {*command.nodes}:
        return refused_result("stale", "another node has joined in the meantime; try again"), ()
    _put_format(txn, command.format)
    return ok_result(), (TopologyChanged(),)


def _put_format(txn: Transaction, number: int) -> None:
    """Store the format if it is newer; raise `ReleaseTooOld` if this release cannot read it."""
    if number > NEWEST:
        raise ReleaseTooOld(f"format {number} of the cluster")
    if number > management.cluster_format(txn):
        txn.put(FORMAT, bytes([number]))
