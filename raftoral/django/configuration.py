"""Reads a project's ``RAFTORAL`` and ``TASKS`` settings. It imports little, since every system check calls it."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Protocol

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string


class TaskBackend(Protocol):
    """The settings of a `raftoral.django.tasks.Backend` that the rest of a project depends on."""

    alias: str
    database: str
    """The alias of the database that has the tasks' rows."""
    limits: dict[str, int]
    """How many tasks of each queue may run at once."""
    misplaced: dict[str, str]
    """The keys of its entry in ``TASKS`` that have no effect there, each with a remedy."""

    @property
    def has_sqlite(self) -> bool:
        """Whether the tasks' rows are in SQLite."""


def setting(source: Any = settings) -> dict[str, Any]:
    """Return the ``RAFTORAL`` setting with lowercase keys."""
    value = getattr(source, "RAFTORAL", {})
    if not isinstance(value, Mapping):
        raise ImproperlyConfigured(
            f'RAFTORAL must be a dict such as {{"data": BASE_DIR / "data"}}, not {type(value).__name__}'
        )
    return {str(key).lower(): each for key, each in value.items()}


def task_backends() -> list[TaskBackend]:
    """Return the backends in ``TASKS`` that are, or derive from, `raftoral.django.tasks.Backend`."""
    found, configured = [], getattr(settings, "TASKS", {})
    # Before Django 6, a project may have a setting of its own with this name.
    for alias, params in configured.items() if isinstance(configured, Mapping) else ():
        kind = None
        # Skip an entry that is malformed or cannot be imported. Django reports that when the alias is used.
        with suppress(Exception):
            if not params["BACKEND"].startswith("django."):
                kind = import_string(params["BACKEND"])
        # If the alias names our backend or a subclass, the import above has loaded the backend's module.
        ours = sys.modules.get("raftoral.django.task_backend")
        if ours is not None and isinstance(kind, type) and issubclass(kind, ours.Backend):
            found.append(kind(alias, params))
    return found
