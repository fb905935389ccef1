"""An error that a node responded with, as the same class that the node raised."""

from raftoral.errors import from_fields as error_of

__all__ = ["error_of"]
