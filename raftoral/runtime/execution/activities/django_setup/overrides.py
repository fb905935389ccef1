"""Carries the settings of a Django test into helper processes, which would otherwise use the production settings.

A test sets ``@override_settings(PAYMENT_URL=...)``, and starts a run whose activity has ``process=True``. That activity
runs in a *helper process*, which imports the settings module again, and would call the real service.

So the node packs the changed settings into a string (`changed_settings`), and the helper process applies them
(`apply`).
"""

from __future__ import annotations

import functools
import sys
from base64 import b64decode, b64encode
from typing import Any, Final

from raftoral.codec import pack, unpack
from raftoral.convert import EXACT_VALUES, holds_objects, result_as
from raftoral.system.loggers import OwnLogger

log = OwnLogger("raftoral.activities")

SETTINGS_BYTES_MAX: Final = 64 * 1024
"""The limit of all changed settings together. They are passed in an environment variable."""

_UNSET: Final = object()


def changed_settings() -> str:
    """Return the settings that the current test or its runner has changed, for `apply`; empty outside tests."""
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    # Django's `setup_test_environment` sets this attribute.
    if not hasattr(state, "saved_data"):
        return ""
    # Skip the settings that are no plain data, or that do not fit any more.
    encoded, room = {}, SETTINGS_BYTES_MAX
    for name, value in _changes().items():
        if (data := _encode(value)) is None or len(data) > room:
            _warn_once(name)
        else:
            encoded[name], room = data, room - len(data)
    return b64encode(pack(encoded)).decode()


def _changes() -> dict[str, Any]:
    """Return the current settings that differ from those of the project's settings module."""
    from django.conf import global_settings, settings

    current: Any = settings._wrapped  # noqa: SLF001 - the test's thread may replace it meanwhile
    project = current
    # Each `override_settings` wraps the settings before it.
    while hasattr(project, "default_settings"):
        project = project.default_settings
    module = sys.modules.get(getattr(project, "SETTINGS_MODULE", ""))
    if module is None:
        return {}  # `settings.configure()` was used.
    changes = {}
    for name in filter(str.isupper, dir(current)):
        original = getattr(module, name, getattr(global_settings, name, _UNSET))
        if (value := getattr(current, name, original)) is not original:
            changes[name] = value
    changes.pop("SETTINGS_MODULE", None)
    # If the project uses Raftoral's Django app, pass on the data folder of the test's node.
    app = sys.modules.get("raftoral.django.project")
    if app is not None and (data := app.options().get("data")):
        # An activity that calls `node` then reaches that node.
        changes["RAFTORAL"] = {**getattr(current, "RAFTORAL", {}), "data": data}
    return changes


def _encode(value: object) -> bytes | None:
    """Return a setting's packed value, or None if it has objects, which the helper process could not rebuild."""
    try:
        # Convert it as the values of workflows are converted for storage, which keeps exact types such as tuples.
        stored = EXACT_VALUES.encode(value)
        # An instance of an application's class could only be read back with that class.
        return None if holds_objects(stored) else pack(stored, floats=True)
    except Exception:
        return None  # It cannot be stored at all.


@functools.cache
def _warn_once(name: str) -> None:
    log.warning(
        "activities with process=True use the project's value of the setting %s, because the test's value is "
        "too large or is not plain data",
        name,
    )


def apply(changed: str) -> None:
    """In a helper process, before `django.setup()`: become a test, with the parent's `changed_settings`."""
    from django.conf import UserSettingsHolder, settings
    from django.test.utils import setup_test_environment

    setup_test_environment()
    holder = UserSettingsHolder(settings._wrapped)  # noqa: SLF001
    encoded: Any = unpack(b64decode(changed))
    for name, data in encoded.items():
        # `result_as` reverses the conversion in `_encode`.
        setattr(holder, name, result_as(unpack(data)))
    settings._wrapped = holder  # noqa: SLF001 - as `override_settings` does, which needs the apps
