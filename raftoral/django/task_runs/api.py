"""Django's Tasks API, or before Django 6 its backport ``django-tasks``, under one set of names."""

from __future__ import annotations

from importlib import import_module
from typing import Any, Final

import django
from django.core.exceptions import ImproperlyConfigured

_IS_BUILT_IN: Final = django.VERSION >= (6, 0)


def _module(name: str) -> Any:
    try:
        return import_module(f"{'django.tasks' if _IS_BUILT_IN else 'django_tasks'}{name}")
    except ModuleNotFoundError as error:
        raise ImproperlyConfigured(
            "before Django 6, the backend for tasks needs the package django-tasks, 0.12 or later"
        ) from error


base: Any = _module(".base")
exceptions: Any = _module(".exceptions")
signals: Any = _module(".signals")
task_backends: Any = _module("").task_backends
BaseTaskBackend: Any = _module(".backends.base").BaseTaskBackend
InvalidTask: type[Exception] = (
    exceptions.InvalidTask if _IS_BUILT_IN else exceptions.InvalidTaskError
)
InvalidTaskBackend: type[Exception] = (
    exceptions.InvalidTaskBackend if _IS_BUILT_IN else exceptions.InvalidTaskBackendError
)
normalize_json: Any = (
    import_module("django.utils.json") if _IS_BUILT_IN else _module(".utils")
).normalize_json
