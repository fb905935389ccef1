"""Explains why a fork is refused, and what to do instead. Pure functions of events.

A *fork* copies the first ``position`` events of a run, its *source*, into a new run. Suppose that an order has failed,
and that its saga has undone the charge by a *compensation*:

    0 RunStarted    1 charge: ok    2 ship: failed    3 undo/charge: ok    4 RunEnded

A fork with ``--at 2`` would ship an order whose charge was refunded. `explain_refused_fork` says so, and suggests
``--at 1``, which charges again. The other functions each cover another danger, and most return "" if it is absent. A
suggested fork comes from `fork_command`, which moves its position back until it will be accepted.

A step is *in doubt* if it may have taken effect, as after a timeout. A *generation* is one history of a run id; a run
starts another when it continues as new, for example. The path of a compensation is that of its step after the prefix
`UNDO`. With ``--replace``, a fork terminates its source, and takes over the steps that it could still compensate.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeGuard

from raftoral.machines.topics import subscriptions
from raftoral.replay import topic_ids
from raftoral.replay.checking.compatibility import may_be_compensating
from raftoral.replay.effects.sagas import UNDO
from raftoral.replay.history import (
    ActivityEnded,
    ChildRequested,
    HeartbeatNoted,
    RunAsked,
    SignalReceived,
    TimerFired,
)
from raftoral.runtime.control.retry.fork_positions import (
    compensation_spans,
    copied_doubts,
    fork_command,
    fork_position,
    open_subscriptions,
)

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Sequence

    from raftoral.replay.history import Event


REPLACED: Final = "it was replaced by its fork "
"""Starts the stored reason with which a fork terminates its source, so it must not change."""


def explain_copied_doubt(run_id: str, copied: Sequence[Event]) -> str:
    """Explain why a fork cannot continue or resolve an attempt in doubt that it would copy; "" if there is none."""
    if not (first_attempt_at := copied_doubts(copied)):
        return ""
    path = min(first_attempt_at, key=first_attempt_at.__getitem__)
    position = first_attempt_at[path]
    return (
        f"step `{path}` of run {run_id} has an unknown outcome there, which a fork cannot find out with its own "
        f"idempotency keys. Continue that run, or check the service and fork at position {position} to repeat it"
    )


def explain_copied_subscription(
    run_id: str,
    events: Sequence[Event],
    position: int,
    subscribed: Iterable[str],
    *,
    is_completed: bool,
) -> str:
    """Explain why a fork would wait for a topic in vain, or return "".

    A subscription belongs to the run that made it. A fork that copies the `Subscribe` step does not execute it, and so
    gets no events.

    ``subscribed`` has the source's current subscriptions, each as the id of a *hub*: the built-in run for one key of a
    topic.
    """
    later = events[position:]
    if is_completed and not any(map(_may_end_wait_for_topic, later)):
        return ""  # From there on, the run has waited for no event.
    # Case 1: the subscription was made in an earlier generation, so no fork can repeat that step.
    if inherited := _inherited_subscriptions(events, subscribed):
        return (
            f"run {run_id} has subscribed to {inherited[0]} in an earlier generation, so a fork would get none of "
            "its events. Continue or retry that run, or start another one"
        )
    # Case 2: the fork would copy a `Subscribe`. A fork from before that step works, provided that each later event of a
    # topic then follows a `Subscribe` that the fork executes itself.
    copied_hubs = open_subscriptions(events[:position])
    # `fork_position` is the earlier position that `fork_command` suggests.
    if copied_hubs and not _has_event_without_subscribe(events[fork_position(events, position) :]):
        return (
            f"run {run_id} has subscribed to {next(iter(copied_hubs))} there, but a fork would get none of its events. "
            f"{fork_command(run_id, events, position)} subscribes again, and gets the kept events"
        )
    # Case 3: the source receives an event whose `Subscribe` a fork would not execute, even from the suggested position.
    if copied_hubs or _has_event_without_subscribe(later):
        return (
            f"run {run_id} receives an event of an earlier subscription, which a fork would not get. Fork it "
            "after that event and after each `Unsubscribe`, or start another run"
        )
    return ""


def _inherited_subscriptions(events: Sequence[Event], subscribed: Iterable[str]) -> list[str]:
    """Name the subscriptions of a run for which its present history, ``events``, has no `Subscribe`."""
    own = {each.target for each in events if _is_subscribe(each)}
    inherited = [each for each in subscribed if each not in own]
    if not own and any(map(_is_topic_event, events)):
        # The run got events without subscribing in this history. `subscribed` may lack the hub, since a completed run
        # has no subscriptions any more.
        inherited.append("a topic")
    return inherited


def _may_end_wait_for_topic(event: Event) -> bool:
    """Return whether an event is one of a topic, or a timer, which may be the time limit of a wait for one."""
    return _is_topic_event(event) or isinstance(event, TimerFired)


def _has_event_without_subscribe(events: Sequence[Event]) -> bool:
    """Return whether ``events`` has an event of a topic without an earlier `Subscribe` to its key."""
    subscribed = set()
    for event in events:
        if _is_subscribe(event):
            subscribed.add(topic_ids.origin_of(event.target))
        # The id of a delivered event names its topic's key before the last colon.
        elif _is_topic_event(event) and event.signal_id.rpartition(":")[0] not in subscribed:
            return True
    return False


def _is_subscribe(event: Event) -> TypeGuard[RunAsked]:
    return isinstance(event, RunAsked) and subscriptions.step_name(event) == topic_ids.SUBSCRIBE


def _is_topic_event(event: Event) -> TypeGuard[SignalReceived]:
    return isinstance(event, SignalReceived) and topic_ids.is_delivered_id(event.signal_id)


def explain_refused_fork(
    run_id: str,
    events: Sequence[Event],
    position: int,
    in_flight: Iterable[str] = (),
    at_risk: Iterable[str] = (),
    *,
    is_unwinding: bool = False,
    is_awaited: bool = False,
) -> str:
    """Return why a fork may not keep the first ``position`` of a run's events; "" if it may.

    ``in_flight`` has the paths of the compensations that have started, with or without an event. ``at_risk`` has the
    steps that the run can still compensate. If the run ``is_unwinding``, it is cleaning up, and about to do so. If it
    ``is_awaited`` by a parent, no fork can replace it.
    """
    # A step is *stale* if the fork would keep its result, although the source has started to compensate it later
    # (`compensated`), or may yet do so.
    events = _with_compensations(events, in_flight)
    compensated = _stale_steps(events, position)
    events = _with_compensations(events, (UNDO + path for path in at_risk))
    stale = _stale_steps(events, position)
    if not stale:
        return ""
    steps = f"`{stale[0]}`" + (f" and {len(stale) - 1:,} more" if len(stale) > 1 else "")
    advice = (
        f"{fork_command(run_id, events, position)} executes "
        f"{'these steps' if len(stale) > 1 else 'the step'} again"
    )
    # No compensation has started for these steps, but the source's saga is still open.
    if not compensated and not is_unwinding:
        takeover = (
            ""
            if is_awaited
            else "A fork after all such steps can take them over with `--replace`, or "
        )
        return (
            f"run {run_id} is live and can still compensate {steps}, so both runs could undo the same work. "
            f"{takeover}{advice}"
        )
    # Some of the compensations have yet to start, and the source is on its way to them.
    if stale != compensated:
        return (
            f"run {run_id} is cleaning up and may compensate {steps}, so a fork could continue with a "
            f"result that no longer holds. Wait until it has finished, or {advice}"
        )
    return (
        f"run {run_id} compensated {steps} after event {position:,}, so a fork would continue "
        f"with a result that no longer holds. {advice}"
    )


def explain_shared_key(
    run_id: str, events: Sequence[Event], at_risk: Container[str], *, may_replace: bool
) -> str:
    """Return why no fork may run beside a run that can still compensate the steps ``at_risk``; "" if one may.

    If such a step has a key that the code has chosen, a fork would send the same key even if it repeated the step.
    """
    ends = (each for each in events if isinstance(each, ActivityEnded))
    path = next((end.path for end in ends if end.attempted_key and end.path in at_risk), None)
    if path is None:
        return ""
    takeover = "; or fork it after all such steps with `--replace`" if may_replace else ""
    return (
        f"run {run_id} is live and can still compensate `{path}`. That step has an explicit idempotency key, so a "
        f"fork would depend on the same work. Cancel the run, and fork it once it has ended{takeover}"
    )


def explain_lost_compensation(
    run_id: str, events: Sequence[Event], position: int, at_risk: Iterable[str]
) -> str:
    """Return why a fork of ``position`` events cannot take over the steps ``at_risk``; "" if it can."""
    last = {getattr(event, "path", ""): at for at, event in enumerate(events)}
    # A step is lost if its last event is not copied, or if it has no event yet.
    path = next((each for each in at_risk if last.get(each, position) >= position), None)
    if path is None:
        return ""
    return (
        f"run {run_id} can still compensate `{path}`, which the fork would not copy, so after `--replace` nothing "
        "could undo that work. Fork after all such steps; or cancel the run, and fork it once it has ended"
    )


def explain_awaited_source(run_id: str, parent: str) -> str:
    """Explain why a fork cannot replace a child, or the run that a schedule waits for."""
    return (
        f"{parent} waits for its run {run_id}, and would not wait for the fork. Move the run to other code with "
        "`raftoral migrate`, or, if it is a child, fork the parent before it started the child"
    )


def explain_replaced(reason: str) -> str:
    """Explain why a run that was terminated for ``reason`` cannot continue; "" unless a fork has replaced it."""
    if not reason.startswith(REPLACED):
        return ""
    return f"{reason}, so two runs could undo the same work. Retry or fork that run instead"


def explain_repeated_cleanup(run_id: str, events: Sequence[Event], position: int) -> str:
    """Return a warning if a fork with the first ``position`` events does not know of the run's clean-up; else ""."""
    later = (each for each in events[position:] if isinstance(each, ActivityEnded | ChildRequested))
    steps = [each.path for each in later if each.cleanup]
    if not steps:
        return ""
    more = f" and {len(steps) - 1:,} more" if len(steps) > 1 else ""
    return (
        f"run {run_id} took the clean-up step `{steps[0]}`{more} after event {position:,}. The fork "
        "continues as if nothing had been released, and will clean up again"
    )


def explain_diverging_fork(run_id: str, events: Sequence[Event], position: int) -> str:
    """Explain that only the first ``position`` of the copied ``events`` replay in a fork on the same code."""
    return (
        f"run {run_id} cannot be forked at position {len(events):,}: its events do not replay in a run with "
        f"another id, start, parent and generation. {fork_command(run_id, events, position)} continues "
        "from before the first difference"
    )


def explain_unchecked_fork(run_id: str, events: Sequence[Event], position: int) -> str:
    """Return why a fork may not keep ``position`` events of a run whose code does not replay them; "" if it may."""
    ends = (at for at, each in enumerate(events[:position]) if isinstance(each, ActivityEnded))
    # Without a replay, a compensation in flight cannot be seen. That matters only if the fork copies an ended step.
    if (first := next(ends, None)) is None or not may_be_compensating(events):
        return ""
    return (
        f"run {run_id} may have started a compensation, so a fork could continue with a result that no longer "
        "holds. The check cannot tell, because the run's code is missing or does not replay. Restore that code, "
        f"or move the run to another version first; {fork_command(run_id, events, first)} executes all steps again"
    )


def _with_compensations(events: Sequence[Event], paths: Iterable[str]) -> list[Event]:
    """Return ``events`` as if the compensations at ``paths`` had started. Any event with such a path shows that."""
    return [*events, *(HeartbeatNoted(path, None) for path in paths)]


def _stale_steps(events: Sequence[Event], position: int) -> list[str]:
    """Return the steps whose results a fork at ``position`` would keep, although they are compensated after it."""
    spans = compensation_spans(events).items()
    return [path for path, (done, undone) in spans if done < position <= undone]
