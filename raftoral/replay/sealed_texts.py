"""The encrypted form of a text that a state machine stores and passes on, such as the reason for a pause.

An operator pauses a run "until Ann is out of hospital". Its Raft group copies that reason into the run's record and
history, and has no key. So the encrypted reason, a *sealed text*, is a string too, and fits wherever the plain one
does. It is `PREFIX`, a keyed digest of the plaintext in hex, a colon, and the ciphertext in base64.

What is encrypted is not the bare text, but a stored failure with it: ``[name, text, {}]``. So without a key, a group
can turn the reason into the run's encrypted error (`failure`), as `terminate` needs. `Sealed` is the class of any
encrypted value.
"""

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import DIGEST_BYTES, Sealed
from raftoral.replay.history import SEALED_FAILURE

if TYPE_CHECKING:
    from raftoral.replay.history import Failure

ENCRYPTED: Final = "encrypted"
"""Displayed in place of a value that cannot be decrypted."""

PREFIX: Final = "\0sealed:"
LENGTH_MAX: Final = 64 * 1024

# It captures the digest and the ciphertext. This base64 has `_` in place of `/`.
_FORM: Final = re.compile(
    rf"{PREFIX}([0-9a-f]{{{2 * DIGEST_BYTES}}}):((?:[\w+]{{4}})*(?:[\w+]{{2}}==|[\w+]{{3}}=)?)",
    re.ASCII,
)


def as_text(sealed: Sealed) -> str:
    """Return the text for an encrypted failure."""
    return f"{PREFIX}{sealed.digest.hex()}:{b64encode(sealed.data, altchars=b'+_').decode()}"


def parse(text: object) -> Sealed | None:
    """Reverse `as_text`. Return None for anything else."""
    if type(text) is not str or not (found := _FORM.fullmatch(text)):
        return None
    digest, ciphertext = found.groups()
    return Sealed(bytes.fromhex(digest), b64decode(ciphertext, altchars=b"+_"))


def comparable(text: str) -> str:
    """Return what identifies a text. Two encryptions of one text differ, but have the same digest."""
    sealed = parse(text)
    return text if sealed is None else PREFIX + sealed.digest.hex()


def failure(name: str, reason: str) -> Failure:
    """Return the failure with this message, which is encrypted if the reason is."""
    if (sealed := parse(reason)) is None:
        return [name, reason, {}]
    details: Any = {SEALED_FAILURE: sealed}
    return [name, ENCRYPTED, details]
