"""Plays the `publish` lines of a `.rwf` test block through real topics.

A *topic* delivers an event to the runs that have subscribed to its key. Suppose that a workflow subscribes to its
order's id, but the payment provider publishes under its own id. A test that sends the event straight to the run, as a
`signal`, passes, and each real run waits forever. So a published event reaches only a run that subscribes to its key,
and an event that no run receives fails the test.

Each key of a topic has a built-in run, its *hub*, which keeps the events and forwards them. To subscribe is a step on
that run (`RunAsked`). `.rwf` is Raftoral's own workflow language, and `raftoral.testing.blocks` runs its test blocks
(*trials*). It passes each committed event to `Publisher.on_settled`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftoral.registry.app import Registry
from raftoral.replay import topic_ids
from raftoral.replay.effects.topics import Topic
from raftoral.replay.history import RunAsked, SignalReceived

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftoral.lang.check.test_blocks import CheckedTest
    from raftoral.lang.source import Span
    from raftoral.replay.history import Event
    from raftoral.testing.mock_runs import Choose
    from raftoral.testing.world import World


class Publisher:
    """The topics to which one test publishes. They keep events as long as a `Topic` does by default."""

    def __init__(self, trial: CheckedTest) -> None:
        self._names = {each.name for each in trial.events if each.what == "publish"}
        self.registry = Registry(workflows=[Topic(name) for name in sorted(self._names)])
        self._unreceived: dict[str, tuple[Span, str]] = {}
        """The test's line and the hub of each event that no run has received yet, by the id of its signal."""
        self._subscribed: dict[str, None] = {}
        """The hubs to which a run has subscribed, as an ordered set."""
        self._leaving_out: set[str] = set()
        """The hubs of subscriptions with `since`. That leaves earlier events out on purpose, so they fail no test."""

    def delivering(self, choose: Choose) -> Choose:
        """Return ``choose``, except that no step on one of these topics is mocked.

        ``choose`` returns the mock for a step on another run, or None to really deliver it.
        """

        def with_topics(sender: str, request: RunAsked) -> Callable[..., Any] | None:
            is_real = topic_ids.is_hub_id(request.target) and self._has(request.target)
            return None if is_real else choose(sender, request)

        return with_topics

    def _has(self, hub: str) -> bool:
        return topic_ids.topic_of(hub) in self._names

    def publish(self, world: World, line: Span, topic: str, key: Any, payload: object) -> None:
        """Publish the event of a line."""
        # The event's id comes from the position of its line. The hub delivers it as a signal, whose id (`delivered_id`)
        # derives from that, so the signal can be recognized.
        hub, given = topic_ids.hub_id(topic, key), f"line-{line.start}"
        self._unreceived[topic_ids.delivered_id(hub, topic_ids.event_id(given))] = line, hub
        world.publish(topic, key, payload, id=given)

    def on_settled(self, event: Event) -> None:
        """Track subscriptions, and the events that are received."""
        if isinstance(event, SignalReceived):
            self._unreceived.pop(event.signal_id, None)
        elif isinstance(event, RunAsked) and event.name == topic_ids.SUBSCRIBE:
            self._subscribed[event.target] = None
            # A subscription has a value only if it asks for the events `since` some time.
            if event.value is not None:
                self._leaving_out.add(event.target)

    def problems(self) -> Iterator[tuple[Span, str]]:
        """Yield the line and a description of each event that no run has received."""
        hubs = [*filter(topic_ids.is_hub_id, self._subscribed)]
        keys = ", ".join(map(_shown, hubs[:5])) + (" and more" if hubs[5:] else "")
        for span, hub in self._unreceived.values():
            if hub not in self._subscribed:
                why = f"the run subscribes to {keys or 'nothing'}"
            elif hub not in self._leaving_out:
                why = "the run subscribes to it, but not in time, or does not wait for this event"
            else:
                continue
            yield span, f"nothing has received {_shown(hub)}; {why}"


def _shown(hub: str) -> str:
    return f'{topic_ids.topic_of(hub)} "{topic_ids.key_of(hub)}"'
