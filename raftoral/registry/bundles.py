"""Bundle files, which carry deployed definitions and their signature to another cluster.

A *definition* is one version of a workflow. ``raftoral versions export`` writes some of them into a bundle.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple, cast

from raftoral.codec import pack_record, unpack_record
from raftoral.errors import CorruptionError, UsageError
from raftoral.registry.definition import Definition

if TYPE_CHECKING:
    from collections.abc import Sequence

SUFFIX: Final = ".bundle"
MARK: Final = "raftoral bundle 1"  # The first field of the file; identifies its format.


class Bundle(NamedTuple):
    """A list of definitions and one signature over all of them (empty if unsigned)."""

    definitions: Sequence[Definition]
    signature: bytes = b""

    def encode(self) -> bytes:
        """Return the contents of the bundle file."""
        return pack_record(
            [MARK, [definition.encode() for definition in self.definitions], self.signature]
        )


def read_bundle(data: bytes) -> Bundle:
    """Parse a bundle file. Raises `UsageError` if it is not a valid bundle."""
    try:
        header, definitions, signature = unpack_record(data)
        decoded = [Definition.decode(cast("bytes", encoded)) for encoded in definitions]
    except CorruptionError, ValueError, TypeError:
        raise UsageError("not a bundle; create one with `raftoral versions export`") from None
    if header != MARK or not isinstance(signature, bytes):
        raise UsageError("this bundle is damaged, or from a newer release")
    return Bundle(decoded, signature)
