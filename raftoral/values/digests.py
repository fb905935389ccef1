"""The digest of large values, BLAKE3. For 1 MB it takes a quarter of BLAKE2's time, and needs no SHA instructions.

An event that holds a large result goes into the digest of its run's history, and the file of a large value is checked
against its digest at each read. So the speed of the hash counts. Pyodide, the Python in a browser, lacks the library,
and uses `raftoral.values.portable_blake3`.
"""

from __future__ import annotations

import sys
from typing import Final

LARGE_BYTES: Final = 64 * 1024
"""A longer event is hashed with BLAKE3, unless an older release started its run. Stored digests depend on this."""


def blake3_digest(data: bytes | memoryview) -> bytes:
    """Return the 32 bytes of BLAKE3. Only nodes need the library, and they import it at their start."""
    if sys.platform == "emscripten":
        from raftoral.values.portable_blake3 import digest

        return digest(data)
    else:
        from blake3 import blake3

        return blake3(data).digest()
