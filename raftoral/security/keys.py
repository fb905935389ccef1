"""The protocol of codecs, and the one that is included: AES-256-GCM with a ring of keys in a file."""

from __future__ import annotations

import hmac
import json
import os
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol

from raftoral.errors import CodecFailed, UsageError

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

KEY_BYTES: Final = 32
ID_BYTES: Final = 4
NONCE_BYTES: Final = 12
HEAD_BYTES: Final = ID_BYTES + 2 * NONCE_BYTES
"""Before each encrypted value: the id of its key, a salt and a nonce."""


class Codec(Protocol):
    """Changes each value before it is stored or sent. It runs on the node's loop, so it must not block."""

    async def encode(self, data: bytes) -> bytes:
        """Return what is stored in place of ``data``; it may differ each time."""
        ...

    async def decode(self, data: bytes) -> bytes:
        """Return what `encode` was given. If this raises, the run waits and it is tried again."""
        ...

    def digest(self, data: bytes) -> bytes:
        """Return a keyed digest of 16 bytes or more: the same on every node, for the life of the cluster."""
        ...


class KeyRing:
    """The `Codec` of a file from `raftoral keys create`. Its last key encrypts, and all of them decrypt.

    The file is read again when it changes. Raises `UsageError` if it holds no keys.
    """

    def __init__(self, path: str | Path) -> None:
        self._path = Path(path)
        self._seen: tuple[int, ...] = ()
        self._digest_key, self._keys = _read(self._path)

    async def encode(self, data: bytes) -> bytes:
        """Return ``data`` encrypted with the newest key."""
        self._refresh()
        head = next(reversed(self._keys)) + os.urandom(2 * NONCE_BYTES)
        return head + self._cipher(head).encrypt(head[-NONCE_BYTES:], data, head)

    async def decode(self, data: bytes) -> bytes:
        """Return ``data`` decrypted; `CodecFailed` if its key is missing, or if it was changed."""
        from cryptography.exceptions import InvalidTag

        head, name = data[:HEAD_BYTES], data[:ID_BYTES]
        self._refresh()
        if name not in self._keys:
            raise CodecFailed(
                f"a value is encrypted with key {name.hex()}, which is not in {self._path}; copy the "
                "newest key file there"
            )
        try:
            return self._cipher(head).decrypt(head[-NONCE_BYTES:], data[HEAD_BYTES:], head)
        except (InvalidTag, ValueError):
            raise CodecFailed(f"an encrypted value or its key {name.hex()} is damaged") from None

    def digest(self, data: bytes) -> bytes:
        """Return the HMAC-SHA256 of ``data``, by a key that a rotation keeps."""
        return hmac.digest(self._digest_key, data, "sha256")

    def _cipher(self, head: bytes) -> AESGCM:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        # A key for each value: with random nonces one key may encrypt only 2**32 (NIST SP 800-38D, 8.3).
        return AESGCM(hmac.digest(self._keys[head[:ID_BYTES]], head[:-NONCE_BYTES], "sha256"))

    def _refresh(self) -> None:
        try:
            stat = self._path.stat()
            seen = (stat.st_ino, stat.st_mtime_ns, stat.st_size)
            if seen == self._seen:
                return
            digest_key, keys = _read(self._path)
        except (OSError, UsageError):
            raise CodecFailed(f"cannot read the keys in {self._path}; put the file back") from None
        if digest_key != self._digest_key:
            raise CodecFailed(f"{self._path} holds another key ring now; put the right one back")
        self._seen, self._keys = seen, keys


def create_ring(path: Path) -> None:
    """Write a new key file that only this user can read; `UsageError` if there is one."""
    _write(path, os.urandom(KEY_BYTES), {os.urandom(ID_BYTES): os.urandom(KEY_BYTES)})


def rotate_ring(path: Path) -> str:
    """Add the key that encrypts from now on, and return its id. The others stay."""
    digest_key, keys = _read(path)
    while (name := os.urandom(ID_BYTES)) in keys:
        pass
    draft = path.with_name(f"{path.name}.new")
    _write(draft, digest_key, {**keys, name: os.urandom(KEY_BYTES)})
    draft.replace(path)
    _sync_folder(path)
    return name.hex()


def _read(path: Path) -> tuple[bytes, dict[bytes, bytes]]:
    try:
        ring = json.loads(path.read_bytes())
        digest_key = bytes.fromhex(ring["digest"])
        keys = {bytes.fromhex(name): bytes.fromhex(key) for name, key in ring["keys"]}
    except OSError as error:
        raise UsageError(f"cannot read the keys in {path}: {error.strerror}") from None
    except (ValueError, KeyError, TypeError):
        digest_key, keys = b"", {}
    if {*map(len, keys)} != {ID_BYTES} or {*map(len, (digest_key, *keys.values()))} != {KEY_BYTES}:
        raise UsageError(f"{path} is not a key file from `raftoral keys create`")
    return digest_key, keys


def _write(path: Path, digest_key: bytes, keys: dict[bytes, bytes]) -> None:
    pairs = [[name.hex(), key.hex()] for name, key in keys.items()]
    try:
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            json.dump({"digest": digest_key.hex(), "keys": pairs}, file, indent=2)
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        raise UsageError(f"cannot create {path}: {error.strerror}") from None
    _sync_folder(path)


def _sync_folder(path: Path) -> None:
    folder = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)
