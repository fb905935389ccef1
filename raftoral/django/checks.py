"""Django's system checks for set-ups in which work would not run, or would be lost.

They only read settings and source text: they import no `workflows` module, and open no database.
"""

from __future__ import annotations

from contextlib import suppress
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.core import checks

from raftoral.django import configuration

if TYPE_CHECKING:
    from collections.abc import Iterator


def check_setup(**_: Any) -> list[checks.CheckMessage]:
    """Return the warnings of all checks."""
    return [*_check_task_backends(), *_check_daphne()]


def _check_task_backends() -> Iterator[checks.CheckMessage]:
    if not (backends := configuration.task_backends()):
        return
    if "purge_after" not in configuration.setting():
        hint = 'Set "purge_after" in RAFTORAL to more than the age of your oldest backup, such as "7d".'
        yield checks.Warning("The row of each task is kept for ever.", hint, id="raftoral.W003")
    for backend in backends:
        # `misplaced` has the keys that belong in OPTIONS, or that are not in capitals.
        for key, remedy in sorted(backend.misplaced.items()):
            text = f"{key!r} in TASKS[{backend.alias!r}] has no effect."
            yield checks.Warning(text, remedy, id="raftoral.W006")
    # In SQLite's default mode, a transaction fails if another connection writes between its first read and its first
    # write. The node writes whenever it delivers or starts a task.
    for alias in {each.database for each in backends if each.has_sqlite}:
        if not settings.DATABASES[alias].get("OPTIONS", {}).get("transaction_mode"):
            text = f'Requests that enqueue a task may find the database "{alias}" locked.'
            hint = 'Set "OPTIONS": {"transaction_mode": "IMMEDIATE"} for it in DATABASES.'
            yield checks.Warning(text, hint, id="raftoral.W004")


def _check_daphne() -> Iterator[checks.CheckMessage]:
    if not apps.is_installed("daphne"):
        return
    # Read the ASGI module as text, since importing it could start a node.
    source = ""
    with suppress(Exception):  # Daphne reports a missing application.
        spec: Any = find_spec(getattr(settings, "ASGI_APPLICATION", "").rpartition(".")[0])
        source = spec.loader.get_source(spec.name)
    # `with_lifespan` wraps an ASGI application, and starts the node at the server's lifespan event.
    if "with_lifespan(" in source and "node.start(" not in source:
        text = "Daphne sends no lifespan events, so `with_lifespan` starts no node under it."
        hint = f"Call `node.start()` at the end of {spec.name}, unless another server runs it."
        yield checks.Warning(text, hint, id="raftoral.W005")
