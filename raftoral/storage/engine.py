"""Check that the storage engine is installed. Everything but data folders works without it."""

from __future__ import annotations

import sys
from importlib.util import find_spec

from raftoral.errors import UsageError


def has_rocksdb() -> bool:
    """Return whether rocksdict is installed."""
    return find_spec("rocksdict") is not None


def require_rocksdb(subject: str = "a data folder") -> None:
    """Raise `UsageError` if rocksdict is not installed, saying that ``subject`` needs it."""
    if not has_rocksdb():
        python = f"{sys.version_info.major}.{sys.version_info.minor}"
        raise UsageError(
            f"{subject} needs the package rocksdict, which is not installed for this Python {python}. Raftoral "
            "installs it on Python 3.11 to 3.14, for which it has wheels: run the node on one of those, or install "
            "rocksdict yourself. Clients, tests, the REPL and nodes without a data folder work without it"
        )
