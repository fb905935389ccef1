"""Shows the subscriptions of a run, and keeps the hubs of topics out of the lists that do not ask for them.

A topic has one built-in run for each key, its *hub*, which keeps the key's events and subscribers. A shop that
publishes each payment under its own key has as many hubs as orders, and they would crowd every list and count. So hubs
are shown only if the filter names their workflow, or one of their ids.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import chain, islice
from typing import TYPE_CHECKING, Final

from raftoral.interface.views import SubscriptionView, TopicKeyView
from raftoral.machines.topics import hubs, subscriptions
from raftoral.registry import catalog
from raftoral.replay import topic_ids

if TYPE_CHECKING:
    from raftoral.interface.views import RunView
    from raftoral.kv import Reader
    from raftoral.machines.records.runs import Run
    from raftoral.runtime.visibility.filters import Where

SUBSCRIPTIONS_SHOWN_MAX: Final = 100
SUBSCRIBERS_SHOWN_MAX: Final = 5


def with_topics(view: RunView, state: Reader, run: Run) -> RunView:
    """Add to a run's view the topics and keys that it subscribes to or, for a hub, its events and subscribers."""
    if run.subscribes:
        hub_ids = islice(subscriptions.of_run(state, run.id), SUBSCRIPTIONS_SHOWN_MAX)
        shown = [
            SubscriptionView(topic_ids.topic_of(each), topic_ids.key_of(each), each)
            for each in hub_ids
        ]
        return replace(view, subscriptions=shown)
    if topic_ids.is_hub(run.id, run.name):
        hub = hubs.find(state, run.id)
        examples = hubs.first_subscribers(state, run.id, SUBSCRIBERS_SHOWN_MAX)
        return replace(view, topic_key=TopicKeyView(hub.events, hub.subscribers, examples))
    return view


def hidden_workflows(topology: Reader, where: Where | None, name: str | None = None) -> set[str]:
    """Return the workflows of the topics that a filter does not name, as a workflow or by the id of a hub.

    The hub ``topic.paid:order-7`` is a run of the workflow ``topic.paid``. ``topology`` reads the cluster's metadata,
    and ``name`` is the workflow that a list names apart from its filter.
    """
    asked = {name}
    for condition in chain.from_iterable(where.alternatives) if where else ():
        if condition.field in ("workflow", "id") and condition.op == "in":
            asked.update(topic_ids.workflow_of(each) for each in condition.values)
    return {each for each in catalog.names(topology) if each.startswith(topic_ids.PREFIX)} - asked
