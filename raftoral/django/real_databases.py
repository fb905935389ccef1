"""Keeps the background work of a test's node away from the project's real databases.

Django's runner imports the test modules before it creates the test databases. Suppose that one of them imports
`wsgi.py`, which starts a node. That node would poll the real *outbox*, the table of committed starts and signals, and
deliver real orders to its temporary cluster.

So `avoid` notes the names of the real databases, and background work treats those as unreachable. The runner later
changes each name in the settings, which ends that. Some tests do run on the real database, such as those of a plain
`unittest.TestCase`. Once one of them has written to its outbox, the node delivers that outbox.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from django.db import OperationalError, connections

from raftoral.api import roles

if TYPE_CHECKING:
    from django.db.backends.base.base import BaseDatabaseWrapper

_real_names: Final[dict[str, object]] = {}
"""The name of each alias's real database. It is empty unless the node has started during test discovery."""


def avoid() -> None:
    """Note the databases that are configured now, unless the tests are to run on them."""
    for alias, settings in connections.settings.items():
        if settings["NAME"] != settings["TEST"]["NAME"]:
            _real_names[alias] = settings["NAME"]


def forget() -> None:
    """Reverse `avoid`."""
    _real_names.clear()


def is_avoided(alias: str) -> bool:
    """Return whether `avoid` has noted the real database of an alias."""
    return alias in _real_names


def note_write(connection: BaseDatabaseWrapper) -> None:
    """Stop avoiding a real database if a test has just written to its outbox."""
    is_real = connection.settings_dict["NAME"] == _real_names.get(connection.alias)
    if is_real and not roles.is_discovering_tests():
        _real_names.pop(connection.alias, None)


def refuse_if_real(connection: BaseDatabaseWrapper) -> None:
    """If ``connection`` would reach the real database, raise the error of an unreachable one, so that work is retried.

    Call this only for an alias that `is_avoided`.
    """
    name = connections.settings[connection.alias]["NAME"]
    # Give the connection its own copy of the settings. After the tests, the runner puts the real name back into the
    # shared ones, and that may happen between this check and the opening of the connection.
    connection.settings_dict = {**connection.settings_dict, "NAME": name}
    if name == _real_names.get(connection.alias):
        raise OperationalError("this node of a test waits for the test database")
