"""Reads a Django project's ``RAFTORAL`` setting and the `workflows` module of each app."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Mapping
from difflib import get_close_matches
from importlib import import_module
from typing import Any

import django
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import module_has_submodule

import raftoral
from raftoral.registry.app import Registry
from raftoral.replay.effects import Activity, Queue, Workflow


def read_setting() -> dict[str, Any]:
    """Return the ``RAFTORAL`` setting with lowercase keys. Raises `ImproperlyConfigured` for an unknown key."""
    from raftoral.runtime.node import Node

    setting = getattr(settings, "RAFTORAL", {})
    if not isinstance(setting, Mapping):
        raise ImproperlyConfigured(
            f'RAFTORAL must be a dict such as {{"data": BASE_DIR / "data"}}, not {type(setting).__name__}'
        )
    known = [name for name in inspect.signature(Node).parameters if name != "registry"]
    options = {str(key).lower(): value for key, value in setting.items()}
    for key in options.keys() - known:
        suggestion = "".join(
            f"; did you mean {each!r}?" for each in get_close_matches(key, known, 1)
        )
        raise ImproperlyConfigured(f"RAFTORAL has the unknown key {key!r}{suggestion}")
    return options


def options() -> dict[str, Any]:
    """Return the node's arguments. The setting overrides the environment, which overrides the config file."""
    return raftoral.settings(**read_setting())


@functools.cache
def registry() -> Registry:
    """Build a registry from the workflows, activities, queues and registries in all apps' `workflows` modules."""
    if not apps.loading:
        django.setup()  # For `--app raftoral.django:registry`.
    by_identity: dict[int, Any] = {}
    for app in apps.get_app_configs():
        if module_has_submodule(app.module, "workflows"):
            for value in vars(import_module(f"{app.name}.workflows")).values():
                # Check with `type`, since `isinstance` would evaluate lazy objects such as `settings`.
                by_identity.update((id(each), each) for each in _members(value))

    def of(kind: type) -> list[Any]:
        return [each for each in by_identity.values() if issubclass(type(each), kind)]

    return Registry(
        workflows=of(Workflow),
        activities=of(Activity),
        queues=of(Queue),
        interceptors=[each for other in of(Registry) for each in other.interceptors],
    )


def _members(value: Any) -> list[Any]:
    """Return ``value`` in a list, followed by its workflows, activities and queues if it is a registry."""
    if not issubclass(type(value), Registry):
        return [value]
    return [value, *value.workflows.values(), *value.activities.values(), *value.queues.values()]
