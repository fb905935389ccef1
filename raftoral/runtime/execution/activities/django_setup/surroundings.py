"""Gives an attempt of an activity what a management command finds after `django.setup()` and its checks.

An *attempt* is one execution of an activity. It starts with no context variables set, and perhaps before the process
has served any request. Three things would then differ from a view or a command:

- Signal receivers in modules that only the URLconf or the template tags import would not be connected, so
  ``order.save()`` would skip them. `import_project` imports those modules, as Django's system checks do.
- Django keeps the script prefix, the language and the time zone in context variables. `record` notes what the project's
  set-up has activated, and `Surroundings` activates that again.
- The caches are in a context variable too, so each attempt would build new backends, with new connections.
  `Surroundings` lends it an idle set instead.
"""

from __future__ import annotations

import os
import sys
import threading
from collections import deque
from contextlib import suppress
from contextvars import Context
from copy import copy
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final

from raftoral.runtime.execution.activities.django_setup import ProjectNotImported

if TYPE_CHECKING:
    from collections.abc import Callable

IDLE_CACHES_MAX: Final = 64
"""How many sets of cache backends are kept, with their connections, while no attempt uses them."""

_idle_caches: Final[deque[tuple[object, dict[str, Any]]]] = deque(maxlen=IDLE_CACHES_MAX)
"""The sets that no attempt uses: (the ``CACHES`` setting from which it was built, its backends by alias)."""

_activations: Final[list[Callable[[], None]]] = []
"""The calls that activate what `record` has found."""
_cache_options: Final[dict[str, dict[str, Any]]] = {}
"""The public attributes of each cache backend, as `record` has found them."""

_importing: Final = threading.RLock()
is_imported = False
"""Whether the URLconf and the template tags are imported, or `import_project` is importing them."""


def import_project() -> None:
    """Import what Django's system checks import, once the apps are ready.

    This is called outside any attempt, by the thread that starts the node or the activity process.
    """
    global is_imported
    from django.apps import apps

    if not is_imported and apps.ready:
        # Set the flag first, so that attempts go ahead during this import. A module may wait for a workflow's result as
        # it is imported. If that workflow's attempts waited for the import, neither would finish.
        is_imported = True
        try:
            _import_modules()
        except BaseException:
            is_imported = False
            raise


def can_import_project() -> bool:
    """Return whether the apps are ready, and the caller is not part of the import of the URLconf itself."""
    from django.apps import apps
    from django.conf import settings

    if not apps.ready:
        return False
    urlconf = sys.modules.get(getattr(settings, "ROOT_URLCONF", ""))
    # A URLconf that is still being imported is in `sys.modules`, but has no `urlpatterns` yet.
    return urlconf is None or "urlpatterns" in vars(urlconf)


def import_before_requests() -> None:
    """Like `import_project`, in a process whose first request would otherwise import those modules."""
    from django.conf import settings
    from django.urls import get_script_prefix, set_script_prefix

    earlier_prefix = get_script_prefix()
    # Django caches `STATIC_URL` and `MEDIA_URL` with the prefix of their first use, which may be in those modules. So
    # use the prefix that requests will have. gunicorn takes it from the variable `SCRIPT_NAME`.
    set_script_prefix(settings.FORCE_SCRIPT_NAME or os.environ.get("SCRIPT_NAME") or earlier_prefix)
    try:
        import_project()
    except ProjectNotImported as error:
        error.add_note("Call `node.start()` after everything that those modules need.")
        raise
    finally:
        set_script_prefix(earlier_prefix)


def import_project_once() -> None:
    """Like `import_project`, but from an attempt, if nobody has done it yet. Other attempts wait for that."""
    global is_imported
    from django.apps import apps

    with _importing:
        if not is_imported and apps.ready:
            # The attempt must not inherit what the imports set.
            Context().run(_import_modules)
            is_imported = True


def _import_modules() -> None:
    """Import the URLconf and the template tags. Raises `ProjectNotImported`."""
    from django.conf import settings

    for what, load in (("ROOT_URLCONF", _import_urls), ("TEMPLATES", _import_template_tags)):
        try:
            if getattr(settings, what, None):
                load()
        except (Exception, SystemExit) as error:
            cause = f"{type(error).__name__}: {error}"
            raise ProjectNotImported(f"cannot import the modules of {what} ({cause})") from error


def _import_urls() -> None:
    from django.urls import get_resolver

    # Reading this property imports the URLconf.
    _ = get_resolver().urlconf_module


def _import_template_tags() -> None:
    from django.template import engines

    # Creating the template engines imports the tag libraries of all apps.
    engines.all()


def record() -> None:
    """Keep for all attempts what the project's set-up has activated in this thread, as in `AppConfig.ready`."""
    from django.conf import settings
    from django.core.cache import caches
    from django.urls import get_script_prefix, get_urlconf, set_script_prefix, set_urlconf
    from django.utils import timezone, translation

    # Note each value that differs from what an empty context would have.
    _activations.clear()
    if (prefix := get_script_prefix()) != "/":
        _activations.append(partial(set_script_prefix, prefix))
    if (urlconf := get_urlconf()) is not None:
        _activations.append(partial(set_urlconf, urlconf))
    if (language := translation.get_language()) != settings.LANGUAGE_CODE:
        # None means that translation is turned off.
        activate = (
            partial(translation.activate, language) if language else translation.deactivate_all
        )
        _activations.append(activate)
    if (
        settings.TIME_ZONE
        and (zone := timezone.get_current_timezone()) != timezone.get_default_timezone()
    ):
        _activations.append(partial(timezone.activate, zone))
    # The set-up may also have changed a backend, as by `cache.key_prefix = ...`. New backends get the same attributes.
    for alias in caches:
        with suppress(Exception):  # The attempt that uses a misconfigured cache gets the error.
            backend = caches[alias]
            options = vars(backend).items()
            _cache_options[alias] = {key: each for key, each in options if _is_option(backend, key)}


class Surroundings:
    """A context manager for one attempt. It lends the attempt a set of caches, whose clients may not be thread-safe."""

    __slots__ = ("_attributes", "_backends", "_settings")

    def __enter__(self) -> None:
        # `django.setup()` sets this prefix only in its own context. Without it, `reverse()` would give wrong URLs.
        if prefix := sys.modules["django.conf"].settings.FORCE_SCRIPT_NAME:
            from django.urls import get_script_prefix, set_script_prefix

            if get_script_prefix() == "/":
                set_script_prefix(prefix)
        for activate in _activations:
            activate()
        self._lend_caches()

    def _lend_caches(self) -> None:
        """Put an idle set of cache backends, or else a new one, into the attempt's context."""
        self._backends: dict[str, Any] = {}
        # There is nothing to lend if the process has not imported Django's caches.
        if (caches := getattr(sys.modules.get("django.core.cache"), "caches", None)) is None:
            return
        self._settings: object = None
        with suppress(IndexError):
            self._settings, self._backends = _idle_caches.pop()
        # Build a set if none was idle, or if it is from other settings, as after a test's `override_settings`.
        if self._settings is not caches.settings:
            self._settings, self._backends = caches.settings, _create_backends(caches)
        for alias, backend in self._backends.items():
            caches[alias] = backend
        # Remember the attributes, so that `__exit__` can undo what the attempt changes.
        self._attributes = {alias: {**vars(each)} for alias, each in self._backends.items()}

    def __exit__(self, *_: object) -> None:
        if self._backends:
            backends = self._backends.items()
            reset = {alias: _as_before(each, self._attributes[alias]) for alias, each in backends}
            _idle_caches.append((self._settings, reset))


def _create_backends(caches: Any) -> dict[str, Any]:
    """Return a new backend for each cache alias, with the attributes that the project's set-up has given it."""
    backends = {}
    for alias in caches:
        with suppress(Exception):  # The attempt that uses a misconfigured cache gets the error.
            backend = caches[alias]
            vars(backend).update(_cache_options.get(alias, ()))
            backends[alias] = backend
    return backends


def _as_before(backend: Any, before: dict[str, Any]) -> Any:
    """Return a cache backend with its earlier attributes, and with the client that it has created meanwhile.

    The next attempt must not inherit what this one has set, such as a ``key_prefix``. A changed backend is copied,
    since the code that has changed it may keep using it.
    """
    now = vars(backend)
    # Find what the backend has set up on first use, such as its client: the attributes that were absent or None before,
    # and are private or cached properties. Those are worth keeping.
    created = {
        key: value
        for key, value in now.items()
        if before.get(key) is None and not _is_option(backend, key)
    }
    wanted = before | created
    is_unchanged = wanted.keys() == now.keys() and all(
        now[key] is value for key, value in wanted.items()
    )
    if is_unchanged:
        return backend
    clean = copy(backend)
    clean.__dict__ = wanted
    return clean


def _is_option(backend: Any, name: str) -> bool:
    """Return whether an attribute is public, and is not computed on first use."""
    from django.utils import functional

    member = getattr(type(backend), name, None)
    return name[0] != "_" and not isinstance(member, cached_property | functional.cached_property)
