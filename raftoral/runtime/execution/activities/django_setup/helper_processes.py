"""Sets Django up in a helper process as it is in the node's.

An activity with ``process=True`` runs in a new Python process, which reads the settings module again. But Django's test
runner changes the names of the databases only in memory, so that activity would write to the real database during a
test. So the node passes the current names, and the settings that a test has changed (`overrides`), in the environment.
"""

from __future__ import annotations

import json
import os
from typing import Final

from raftoral.runtime.execution.activities.django_setup import DATABASES_VARIABLE, overrides

_TEST_SETTINGS: Final = "_RAFTORAL_DJANGO_TEST"
"""The environment variable with the settings that a test has changed, as `overrides.changed_settings` packs them."""


def environment(changed_settings: str = "") -> dict[str, str] | None:
    """Return the environment for a helper process that imports the application, or None to inherit ours.

    ``changed_settings`` is the result of `overrides.changed_settings`.
    """
    from django.conf import settings

    module = getattr(settings, "SETTINGS_MODULE", None) or os.environ.get("DJANGO_SETTINGS_MODULE")
    if module in (None, "__main__"):
        return None  # `settings.configure()` was used, which only the application's own modules can repeat.
    names = {alias: str(db["NAME"]) for alias, db in settings.DATABASES.items() if db.get("NAME")}
    own = {DATABASES_VARIABLE: json.dumps(names), _TEST_SETTINGS: changed_settings}
    return {**os.environ, "DJANGO_SETTINGS_MODULE": str(module), **own}


def set_up() -> None:
    """Set up Django as the parent did, whose `environment` this process has."""
    import django
    from django.conf import settings

    # The names are JSON, such as `{"default": "test_shop"}`.
    names = os.environ[DATABASES_VARIABLE]
    if changed_settings := os.environ.get(_TEST_SETTINGS):
        overrides.apply(changed_settings)
    os.environ.pop(_TEST_SETTINGS, None)
    for alias, name in json.loads(names).items():
        if alias in settings.DATABASES:
            settings.DATABASES[alias]["NAME"] = name
    django.setup()
    # The variable also says that the set-up is still due. So remove it only after that has succeeded.
    del os.environ[DATABASES_VARIABLE]
