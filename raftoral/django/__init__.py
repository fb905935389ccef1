"""Raftoral as a Django app; needs the extra ``django``. See docs/django.md.

Its names are loaded when they are first used, so that commands which do not use them start as fast as before.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from raftoral.django.nodes import node, with_lifespan
    from raftoral.django.starts import Start, record_starts, start_on_commit
    from raftoral.django.transactions import purge, transactional
    from raftoral.registry.app import Registry

    registry: Registry

__all__ = [
    "Start",
    "node",
    "purge",
    "record_starts",
    "start_on_commit",
    "transactional",
    "with_lifespan",
]

_HOMES: Final = {
    "Start": "starts",
    "node": "nodes",
    "purge": "transactions",
    "record_starts": "starts",
    "start_on_commit": "starts",
    "transactional": "transactions",
    "with_lifespan": "nodes",
}


def __getattr__(name: str) -> Any:
    """Load a public name. ``registry`` has the workflows and activities of all installed apps."""
    if name == "registry":
        return import_module("raftoral.django.project").registry()
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)
