"""Replaces a growing set of substrings, for the redaction of a history.

A secret such as "ann@example.com" may also stand inside an error's message, "no mailbox ann@example.com". Further
secrets are found while the history is replayed (`redacting`), and a regular expression would have to be compiled again
for each new one. So the secrets are indexed by their first bytes.
"""

from __future__ import annotations

from typing import Final

SUBSTRING_MIN: Final = 4
"""Secrets at least this long are also replaced inside other strings. Shorter ones would match by accident."""


class Substrings:
    """Secrets and their masks. Each is replaced in both text and bytes."""

    def __init__(self) -> None:
        self._masks: dict[bytes, bytes] = {}
        self._lengths: dict[bytes, set[int]] = {}
        """The lengths of the secrets, by their first bytes."""

    def add(self, secret: str | bytes, mask: str | bytes) -> None:
        """Add a secret, unless it is too short or has a mask already."""
        if len(secret) >= SUBSTRING_MIN:
            data = _as_bytes(secret)
            self._masks.setdefault(data, _as_bytes(mask))
            self._lengths.setdefault(data[:SUBSTRING_MIN], set()).add(len(data))

    def replace(self, data: bytes) -> bytes:
        """Return ``data`` with masks for its secrets. Of those that start at one position, the longest counts."""
        # `data[:copied]` is already in `parts`.
        parts, copied = list[bytes](), 0
        for at in range(len(data) if self._masks else 0):
            if at >= copied and (lengths := self._lengths.get(data[at : at + SUBSTRING_MIN])):
                candidates = (data[at : at + each] for each in sorted(lengths, reverse=True))
                if secret := next((each for each in candidates if each in self._masks), b""):
                    parts += data[copied:at], self._masks[secret]
                    copied = at + len(secret)
        return b"".join([*parts, data[copied:]])


def _as_bytes(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value)
