"""Converts a node's error response to the exception class that the node raised."""

from raftoral.errors import from_fields as error_of

__all__ = ["error_of"]
