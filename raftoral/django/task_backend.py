"""The class that Django's ``TASKS`` setting names: its options, `enqueue` and `get_result`.

`enqueue` calls no node. It inserts a row into the *outbox*, a table in the project's database, so a task runs only if
the caller's transaction commits. A node then starts a run for that row (`raftoral.django.task_runs`).

A *node* is a Raftoral server, and a *run* is one execution of a workflow; each task becomes one run. `api` has the
names of Django's Tasks API. A `Call` is the stored form of a task with its arguments.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote
from uuid import UUID

from django.apps import apps
from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS
from django.utils import timezone

from raftoral.django.task_runs import api, outcomes
from raftoral.ids import Millis
from raftoral.values import millis_since_epoch
from raftoral.values.labels import DJANGO_TASK

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.django.task_runs.calls import Call

CONCURRENCY: Final = 4
"""How many tasks of a queue run at once by default. With SQLite it is 1, since a second writer gets an error."""

_OPTIONS: Final = ("CONCURRENCY", "REPEAT_INTERRUPTED", "PROCESS", "DATABASE")
_NAME_MAX: Final = 200
"""The most characters in a run's label, and in the name of a queue in the cluster."""


class Backend(api.BaseTaskBackend):  # type: ignore[misc]
    """Runs the tasks of Django's Tasks API on the project's node.

    Its ``OPTIONS`` are:

    - ``CONCURRENCY``: how many tasks of each queue run at once in the whole cluster; a number, or one for each name.
    - ``REPEAT_INTERRUPTED``: call a task again after a crash, a stop or a restore, instead of failing it.
    - ``PROCESS``: run each task in an activity process, instead of a thread of the node.
    - ``DATABASE``: the alias whose transactions `enqueue` joins.
    """

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        self.misplaced = _misplaced_keys(params)
        """The keys in the wrong place or case, each with a remedy. A system check reports them."""
        if unknown := self.options.keys() - _OPTIONS:
            key = next(iter(unknown))
            raise self._misconfigured(f"{key!r} is no option; use {', '.join(_OPTIONS)}")
        for key in ("REPEAT_INTERRUPTED", "PROCESS"):
            if self.options.get(key, False) not in (True, False):
                raise self._misconfigured(f"{key} is True or False, not {self.options[key]!r:.60}")
        self.database: str = self.options.get("DATABASE", DEFAULT_DB_ALIAS)
        if self.database not in settings.DATABASES:
            raise self._misconfigured(f"DATABASE {self.database!r:.60} is no alias in DATABASES")
        self.limits = self._read_limits()
        """The concurrency of each queue, by its name in the cluster."""

    def _misconfigured(self, problem: str) -> ImproperlyConfigured:
        return ImproperlyConfigured(f"in the OPTIONS of TASKS[{self.alias!r}], {problem}")

    @property
    def has_sqlite(self) -> bool:
        """Whether the tasks' rows are in SQLite."""
        engine: str = settings.DATABASES[self.database].get("ENGINE", "")
        return engine.endswith(("sqlite3", "spatialite"))

    def _read_limits(self) -> dict[str, int]:
        """Return how many tasks of each queue may run at once, by the queue's name in the cluster."""
        default = 1 if self.has_sqlite else CONCURRENCY
        names = self.queues or {api.base.DEFAULT_TASK_QUEUE_NAME}
        given = self.options.get("CONCURRENCY", default)
        # CONCURRENCY is a map by queue, or one number for all queues.
        limits = {**given} if isinstance(given, Mapping) else dict.fromkeys(names, given)
        for name, limit in limits.items():
            if name not in names:
                raise self._misconfigured(f"CONCURRENCY names {name!r:.60}, which is not in QUEUES")
            if type(limit) is not int or limit < 1:
                raise self._misconfigured(f"CONCURRENCY is a positive integer, not {limit!r:.60}")
        return {self._queue(name): limits.get(name, default) for name in names}

    def _queue(self, name: str) -> str:
        """Return the name in the cluster for one of Django's queues, such as ``tasks.default.mail``.

        Without ``QUEUES``, Django allows any name. All of those then share one queue, since the cluster must know each
        queue's limit in advance.
        """
        own = name if self.queues else api.base.DEFAULT_TASK_QUEUE_NAME
        return quote(f"tasks.{self.alias}.{own}", safe="")[:_NAME_MAX]

    def validate_task(self, task: Any) -> None:
        """Raise Django's exception for a task that this backend cannot run."""
        if task.run_after is not None and not isinstance(task.run_after, datetime):
            raise api.InvalidTask(
                f"run_after must be a datetime, such as `timezone.now() + timedelta(...)`, not {task.run_after!r:.60}"
            )
        super().validate_task(task)

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Insert the task into the outbox, in the open transaction if there is one. This calls no node."""
        # Imported late: defining a task creates its backend, which should not slow down every command.
        from raftoral.django import setup_warnings
        from raftoral.django.database import Database
        from raftoral.django.task_runs.calls import id_of
        from raftoral.interface.operations.start_times import StartTimes
        from raftoral.transactions import outbox, task_rows

        call = self._call_of(task, args, kwargs)
        run_id, database = id_of(call), Database(self.database)
        # A start time of 0 means at once. A `run_after` before 1970 would be negative, and becomes 0 too.
        due = millis_since_epoch(call.run_after) if call.run_after else 0
        times = StartTimes(start_at=Millis(max(0, due)))
        # A label lets users find the runs of a task. Of a long path, keep the end, which has the function's name.
        labels = {"task": call.path[-_NAME_MAX:]}
        # The row starts a run of `DJANGO_TASK`, the one workflow of all tasks, with the call as its input.
        start = outbox.start_message(DJANGO_TASK, {"call": call}, run_id, labels, times)
        task_rows.insert(database, start, call.queue, call.queue_priority)
        # At the commit, wake a node on this machine, so that it polls the outbox at once.
        database.hint_on_commit(for_tasks=True)
        # This logs a warning if no node seems to read the outbox.
        setup_warnings.check_delivery(database)
        # Django's `TaskResult`. An empty `Outcome` is that of a task which has not started.
        result = outcomes.task_result(run_id, call, task, outcomes.Outcome())
        api.signals.task_enqueued.send(type(self), task_result=result)
        return result

    def _call_of(self, task: Any, args: Any, kwargs: Any) -> Call:
        """Return the stored form of a call. Raises Django's exception for one that no node could make."""
        from raftoral.django.task_runs import calls

        self.validate_task(task)
        module = task.func.__module__
        # A node will import the task by its name, so that name must lead to this same task. `__main__` would be another
        # module there.
        named = getattr(sys.modules.get(module), task.func.__qualname__, None)
        is_found_by_name = isinstance(named, api.base.Task) and named.func == task.func
        if module == "__main__" or not is_found_by_name:
            raise api.InvalidTask(
                f"a node imports a task by its function's name, and {task.module_path} is no task there. "
                "Decorate the function with @task, in a module other than __main__"
            )
        arguments = json.dumps(api.normalize_json([args, kwargs]))
        if len(arguments) > calls.TEXT_MAX:
            raise api.InvalidTask(
                f"the arguments have more than {calls.TEXT_MAX:,} characters of JSON; store the data, and pass its key"
            )
        call = calls.Call(
            path=task.module_path,
            arguments=arguments,
            backend=self.alias,
            # `queue_name` and `priority` are Django's. `queue` and `queue_priority` below are their forms in the
            # cluster.
            queue_name=str(task.queue_name),
            priority=int(task.priority),
            run_after=task.run_after and _in_utc(task.run_after),
            enqueued_at=datetime.now(UTC),
            database=self.database,
            queue=self._queue(task.queue_name),
            queue_priority=calls.queue_priority(task.priority),
            repeats=bool(self.options.get("REPEAT_INTERRUPTED")),
            process=bool(self.options.get("PROCESS")),
            # The run's id is a digest of the call, so this gives equal calls different ids.
            nonce=os.urandom(16).hex(),
            # `signed` fills this in.
            signature="",
        )
        # A node runs only signed calls, since anyone who may start runs could otherwise call any task.
        return calls.signed(call)

    def get_result(self, result_id: str) -> Any:
        """Read a task from the outbox or, once it is delivered, from the node. Raises `Unavailable` if none runs."""
        from raftoral.django import task_results

        try:
            # The id of a task is a UUID, so any other text names no task.
            run_id = str(UUID(str(result_id)))
        except ValueError:
            raise api.exceptions.TaskResultDoesNotExist(result_id) from None
        if (found := task_results.read(run_id, self.database)) is None:
            raise api.exceptions.TaskResultDoesNotExist(result_id)
        call, outcome = found
        try:
            task = outcomes.find_task(call)
        except Exception:
            # The function may have been renamed, or its module may fail to import. The result must stay readable, so
            # use a `Task` with the same path, which cannot be called.
            task = outcomes.substitute_task(call)
        return outcomes.task_result(run_id, call, task, outcome)

    def check(self, **kwargs: Any) -> Iterator[checks.CheckMessage]:
        """Report that the app is missing. It has the other checks, which Django runs without importing a task."""
        if not apps.is_installed("raftoral.django"):
            hint = 'Add "raftoral.django" to INSTALLED_APPS, and run `manage.py migrate`.'
            yield checks.Warning("No task can be enqueued.", hint, id="raftoral.W001")


def _misplaced_keys(params: dict[str, Any]) -> dict[str, str]:
    """Return the keys that Django would silently ignore, each with a remedy.

    One example is ``"CONCURRENCY"`` beside ``"OPTIONS"`` instead of inside it, and another is ``"queues"``.
    """
    remedies = {}
    for key in params.keys() - {"OPTIONS", "QUEUES"}:
        in_capitals = str(key).upper()
        if in_capitals in _OPTIONS:
            remedies[key] = "Move it into OPTIONS."
        elif in_capitals in ("OPTIONS", "QUEUES"):
            remedies[key] = "Write it in capitals."
    return remedies


def _in_utc(time: datetime) -> datetime:
    if timezone.is_naive(time):
        time = timezone.make_aware(time, timezone.get_default_timezone())
    try:
        # Going through a string gives a plain `datetime`, even for the subclass of a library that freezes the clock.
        return datetime.fromisoformat(time.astimezone(UTC).isoformat())
    except OverflowError:
        raise api.InvalidTask(f"run_after is out of range in UTC: {time}") from None
