"""The stored form of one call of a Django task, and the proof that `enqueue` has made it.

A task is a run whose input names a function and its arguments. Tasks trust their arguments, but any caller who may
start runs can choose a run's input, and could so call ``delete_user(1)``. So a run's id is a digest of its call, and
`enqueue` signs that id with the project's secret key. If the key has changed since, the row that `enqueue` has written
to the outbox table vouches for the id. Stored runs depend on all of this.
"""

from __future__ import annotations

import json
from bisect import bisect_left
from dataclasses import dataclass, replace
from datetime import datetime  # noqa: TC003 - the annotations are read at run time
from hashlib import sha256
from typing import Final
from uuid import UUID

from django.core import signing

from raftoral.django.database import Database
from raftoral.transactions import task_rows

TEXT_MAX: Final = 8_000_000
"""The longest JSON text of a task's arguments, and of its return value."""

_PRIORITY_BANDS: Final = (-51, -11, -4, -1, 0, 3, 10, 50)
"""The upper ends of the first eight bands of Django's priorities, -100 to 100. A queue has only nine priorities."""

_SALT: Final = "raftoral.django.task"


@dataclass(frozen=True)
class Call:
    """One call of the task at ``path``. Only `enqueue` makes one, so no field has a default.

    ``arguments`` is JSON text, so that it has the types and the sizes that JSON allows. ``queue_name`` and ``priority``
    are Django's; ``queue`` and ``queue_priority`` are the cluster's. ``database`` has the task's row.
    """

    path: str
    arguments: str
    backend: str
    queue_name: str
    priority: int
    run_after: datetime | None
    enqueued_at: datetime
    database: str
    queue: str
    queue_priority: int
    # Whether the task is called again after a crash: the backend's option ``REPEAT_INTERRUPTED``.
    repeats: bool
    # Whether it runs in a subprocess instead of a thread: the option ``PROCESS``.
    process: bool
    # Random, so that equal calls get different ids.
    nonce: str
    signature: str


def queue_priority(priority: int) -> int:
    """Return the priority in a queue, from 1 (first) to 9, for one of Django's."""
    return 9 - bisect_left(_PRIORITY_BANDS, priority)


def id_of(call: Call) -> str:
    """Return the id of a call's run and result."""
    times = [each and each.isoformat() for each in (call.run_after, call.enqueued_at)]
    names = [call.path, call.backend, call.queue_name, call.database, call.queue, call.nonce]
    options = [call.priority, call.queue_priority, call.repeats, call.process]
    digest = sha256(json.dumps([names, times, options, call.arguments]).encode()).digest()
    return str(UUID(bytes=digest[:16], version=4))


def signed(call: Call) -> Call:
    """Return a call with the signature of this project."""
    return replace(call, signature=signing.Signer(salt=_SALT).signature(id_of(call)))


def is_enqueued(run_id: str, call: Call) -> bool:
    """Return whether `enqueue` has made this run. After a change of the secret key, this reads the database."""
    if run_id != id_of(call):
        return False
    try:
        signing.Signer(salt=_SALT).unsign(f"{run_id}:{call.signature}")
    except signing.BadSignature:
        return task_rows.exists(Database(call.database), run_id)
    return True
