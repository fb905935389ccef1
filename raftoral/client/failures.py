"""Converts a node's error response to the exception class that the node raised.

The ``error`` object of a response has a ``code`` and the error's fields. `error_of` rebuilds the exception from it, so
a caller catches the same classes from a client as from a node in its own process.
"""

from raftoral.errors import from_fields as error_of

__all__ = ["error_of"]
