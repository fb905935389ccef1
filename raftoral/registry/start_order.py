"""Decides which starts of a batch must keep their order.

A batch makes its starts concurrently. Suppose that thirty of them post to one account. Each starts a *task*, an
activity that is its own workflow, and that activity has a queue and ``key="account"``. A loop of single starts runs
them in order, so a batch must too, although none of its starts names a queue or a key.

So each start has *subjects*, and starts that share one are made in order. A subject is a run's id, a key of a queue, or
a whole queue.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.replay.effects.tasks import Task

if TYPE_CHECKING:
    from collections.abc import Hashable

    from raftoral.registry.loader import Loader


def subjects_of(
    loader: Loader, run_id: object, workflow: object, queue: object, key: object, limits: object
) -> list[Hashable]:
    """Return what a start may share with others whose order it must keep.

    The arguments are not validated yet. ``workflow`` is a name or the caller's code, and ``limits`` is the text of the
    `Limits` that the start declares for its ``queue``.
    """
    subjects: list[Hashable] = [str(run_id)]
    if queue and key not in (None, ""):
        subjects.append((str(queue), str(key)))
    # `limits` starts with the concurrency, so "1," means one run at a time. Such a queue keeps the order of all its
    # runs.
    if queue and (str(limits).startswith("1,") or _is_serial(loader, str(queue))):
        subjects.append((str(queue),))
    return subjects + [(each,) for each in _ordered_queues(loader, workflow)]


def _ordered_queues(loader: Loader, workflow: object) -> list[str]:
    """Return the queue of a task's activity if it has keys, or runs one call at a time.

    The whole queue is the subject, because only the validated input has the key: a validator may change it.
    """
    name = getattr(workflow, "name", str(workflow))
    # The task's activity, if the caller or this node's registry has it.
    own = workflow.activity if isinstance(workflow, Task) else loader.registry.activities.get(name)
    if own is None:
        # If this is a task, its code is in other processes. Each publishes an *offer* of its activity, whose `place`
        # has the name of the queue but not its limits. So assume an order.
        return [each.place.queue for each in loader.offers.by_name.get(name, ()) if each.place]
    # `place` has the activity's queue, and the path of the argument that gives a call its key.
    place = own.place
    return [place.queue] if place and (place.key_path or _is_serial(loader, place.queue)) else []


def _is_serial(loader: Loader, queue: str) -> bool:
    declared = loader.registry.queues.get(queue)
    return declared is not None and declared.concurrency == 1
