"""The `Codec` protocol and its built-in implementation: AES-256-GCM with a key ring in a file.

A *key ring* is a JSON file with encryption keys, oldest first, each under a random id. It also holds one *digest key*
for HMACs, which never changes and so identifies the ring.

An encrypted value is the id of its key (4 bytes), a salt (12), a nonce (12) and the ciphertext. The AES key is the HMAC
of the id and the salt under the ring's key, so a new salt gives a new AES key.
"""

from __future__ import annotations

import hmac
import json
import os
import shlex
from contextlib import ExitStack, contextmanager
from functools import cache
from itertools import repeat
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol

from raftoral.errors import CodecFailed, UsageError
from raftoral.system.atomic import replacing
from raftoral.system.platforms import lock_folder, sync_file, sync_folder, working_folder
from raftoral.system.textfiles import read_text

if TYPE_CHECKING:
    from collections.abc import Iterator

    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

KEY_BYTES: Final = 32
ID_BYTES: Final = 4
NONCE_BYTES: Final = 12
HEAD_BYTES: Final = ID_BYTES + 2 * NONCE_BYTES
"""The header of each encrypted value: its key id, a salt and a nonce."""

VALUES_PER_SALT: Final = 2**16
"""How many values are encrypted before a new salt is drawn.

With random nonces, one AES key may encrypt only 2**32 values (NIST SP 800-38D, 8.3).
"""

_CIPHERS_MAX: Final = 64


class Codec(Protocol):
    """Transforms each value before it is stored or sent. It runs on the node's loop, so it must not block."""

    async def encode(self, data: bytes) -> bytes:
        """Return the bytes to store in place of ``data``. They may differ from call to call."""
        ...

    async def decode(self, data: bytes) -> bytes:
        """Invert `encode`. If this raises, the workflow run waits and the call is retried."""
        ...

    def digest(self, data: bytes) -> bytes:
        """Return a keyed digest of at least 16 bytes, which is the same on every node for the cluster's life."""
        ...


class KeyRing:
    """A `Codec` that uses a key file from `raftoral keys create`. Any key in the file can decrypt.

    `encode` uses the last key. A node whose codec is a plain `KeyRing` uses the newest key that all nodes have. The
    file is reloaded when it changes. Raises `UsageError` if it is not a valid key file.
    """

    def __init__(self, path: str | Path) -> None:
        _aes_gcm()  # Import it now, and not on the loop of a running node.
        self._path = Path(working_folder(), path)
        self._file_stamp: tuple[int, ...] = ()
        """The inode, modification time and size of the file when `_refresh` last read it."""
        self._hmacs: dict[bytes, hmac.HMAC] = {}
        """An initialized HMAC for each key, to copy for each use."""
        self._salts: dict[bytes, Iterator[bytes]] = {}
        """For each key, an iterator that yields its id and current salt as often as the salt may still be used."""
        self._ciphers: dict[bytes, AESGCM] = {}
        """The recently used ciphers, by key id and salt."""
        self._digest_key, self._keys = _read(self._path)

    async def encode(self, data: bytes) -> bytes:
        """Return ``data`` encrypted with the newest key."""
        return self.encrypt(self.ids()[-1], data)

    @property
    def path(self) -> Path:
        """The key file."""
        return self._path

    def ids(self) -> list[bytes]:
        """Return the ids of the keys now in the file, oldest first. Raises `CodecFailed` if it is unusable."""
        self._refresh()
        return [*self._keys]

    def has(self, key: bytes) -> bool:
        """Return whether a key id was in the file when it was last read."""
        return key in self._keys

    def encrypt(self, key: bytes, data: bytes) -> bytes:
        """Return ``data`` encrypted with the key whose id is ``key``, which `ids` must just have returned."""
        # Take the next use of this key's salt. If it has none yet, or that is used up, draw a new one.
        while (id_and_salt := next(self._salts.get(key) or iter(()), None)) is None:
            self._salts[key] = repeat(key + os.urandom(NONCE_BYTES), VALUES_PER_SALT)
        # The nonce is random, not a counter: a forked process has the same salt.
        nonce = os.urandom(NONCE_BYTES)
        head = id_and_salt + nonce
        return head + self._cipher(id_and_salt).encrypt(nonce, data, head)

    async def decode(self, data: bytes) -> bytes:
        """Return ``data`` decrypted. Raises `CodecFailed` if its key is missing or the data was modified."""
        from cryptography.exceptions import InvalidTag

        head, key_id = data[:HEAD_BYTES], data[:ID_BYTES]
        self._refresh()
        if key_id not in self._keys:
            raise CodecFailed(
                f"a value is encrypted with key {key_id.hex()}, which is not in {self._path}; add it "
                f"with `raftoral keys merge {shlex.quote(str(self._path))} OTHER`, "
                "where OTHER is a key file that has it"
            )
        try:
            cipher = self._cipher(head[: ID_BYTES + NONCE_BYTES])
            return cipher.decrypt(head[-NONCE_BYTES:], data[HEAD_BYTES:], head)
        except InvalidTag, ValueError:
            raise CodecFailed(f"an encrypted value or its key {key_id.hex()} is damaged") from None

    def digest(self, data: bytes) -> bytes:
        """Return the HMAC-SHA256 of ``data``, using a key that rotation does not change."""
        return self._hmac(self._digest_key, data)

    def _cipher(self, id_and_salt: bytes) -> AESGCM:
        """Return the cached cipher for a key id and salt. Creating one costs more than encrypting a small value."""
        cipher = self._ciphers.get(id_and_salt)
        if cipher is None:
            if len(self._ciphers) >= _CIPHERS_MAX:
                self._ciphers.clear()
            derived = self._hmac(self._keys[id_and_salt[:ID_BYTES]], id_and_salt)
            cipher = self._ciphers[id_and_salt] = _aes_gcm()(derived)
        return cipher

    def _hmac(self, key: bytes, data: bytes) -> bytes:
        # `hmac.digest` would set up the key again and release the GIL, which costs more than hashing a small value.
        if key not in self._hmacs:
            self._hmacs[key] = hmac.new(key, digestmod="sha256")
        mac = self._hmacs[key].copy()
        mac.update(data)
        return mac.digest()

    def _refresh(self) -> None:
        """Reload the file if it has changed. Raises `CodecFailed` if it is unreadable or holds another ring."""
        try:
            stat = self._path.stat()
            file_stamp = (stat.st_ino, stat.st_mtime_ns, stat.st_size)
            if file_stamp == self._file_stamp:
                return
            digest_key, keys = _read(self._path)
        except OSError, UsageError:
            raise CodecFailed(f"cannot read the keys in {self._path}; put the file back") from None
        if digest_key != self._digest_key:
            raise CodecFailed(f"{self._path} holds another key ring now; put the right one back")
        self._file_stamp, self._keys, self._ciphers = file_stamp, keys, {}


@cache
def _aes_gcm() -> type[AESGCM]:
    # Imported late: it is slow to load.
    from cryptography.hazmat.primitives.ciphers.aead import (
        AESGCM,
    )

    return AESGCM


def create_ring(path: Path) -> None:
    """Create a key file that only this user can read. Raises `UsageError` if it already exists."""
    _write(path, os.urandom(KEY_BYTES), {os.urandom(ID_BYTES): os.urandom(KEY_BYTES)})


def rotate_ring(path: Path) -> str:
    """Append a new key and return its id. The existing keys are kept."""
    with _locked(path) as real:
        digest_key, keys = _read(real)
        # Draw until the id is unused.
        while (key_id := os.urandom(ID_BYTES)) in keys:
            pass
        _replace(real, digest_key, {**keys, key_id: os.urandom(KEY_BYTES)})
    return key_id.hex()


def merge_rings(path: Path, other: Path) -> list[str]:
    """Add the keys of ``other`` that ``path`` lacks, and return their ids.

    An old key is inserted before the keys that followed it, so that it does not become the newest. Raises
    `UsageError` if the files belong to different rings.
    """
    their_digest_key, theirs = _read(other)
    with _locked(path) as real:
        digest_key, keys = _read(real)
        if digest_key != their_digest_key:
            raise UsageError(f"{other} is from another `raftoral keys create` than {path}")
        if conflicts := [key_id for key_id, key in theirs.items() if keys.get(key_id, key) != key]:
            raise UsageError(
                f"key {conflicts[0].hex()} differs in {path} and {other}; one of them is damaged"
            )
        # Go through the other file from its newest key. ``before`` is where the last key that both files have stands in
        # ``order``. Merging A B C into A C gives A B C, and not A C B.
        order, before = [*keys], len(keys)
        for key_id in reversed(theirs):
            if key_id in keys:
                before = order.index(key_id)
            else:
                order.insert(before, key_id)
        if len(order) > len(keys):
            _replace(
                real, digest_key, {key_id: keys.get(key_id) or theirs[key_id] for key_id in order}
            )
    return [key_id.hex() for key_id in order if key_id not in keys]


@contextmanager
def _locked(path: Path) -> Iterator[Path]:
    """Lock the key file's folder, so that concurrent changes lose no key. Yield its path, following symlinks."""
    real = path.resolve() if path.is_symlink() else path
    with ExitStack() as stack:
        try:
            stack.enter_context(lock_folder(real.parent))
        except OSError as error:
            raise UsageError(f"cannot read the keys in {path}: {error.strerror}") from None
        yield real


def _replace(path: Path, digest_key: bytes, keys: dict[bytes, bytes]) -> None:
    """Rewrite a key file atomically. It keeps its owner and mode: the node may run as another user."""
    try:
        old = path.stat()
        with replacing(path, old.st_mode & 0o777) as file:
            file.write(_encode(digest_key, keys))
            new = os.fstat(file.fileno())
            if (old.st_uid, old.st_gid) != (new.st_uid, new.st_gid):
                os.fchown(file.fileno(), old.st_uid, old.st_gid)
    except OSError as error:
        raise UsageError(f"cannot replace {path}: {error.strerror}") from None


def _read(path: Path) -> tuple[bytes, dict[bytes, bytes]]:
    """Return a key file's digest key, and its encryption keys by id. Raises `UsageError` if it is unusable."""
    try:
        ring = json.loads(read_text(path))
        digest_key = bytes.fromhex(ring["digest"])
        keys = {bytes.fromhex(key_id): bytes.fromhex(key) for key_id, key in ring["keys"]}
    except OSError as error:
        raise UsageError(f"cannot read the keys in {path}: {error.strerror}") from None
    # The file is malformed, which the check below reports.
    except ValueError, KeyError, TypeError, RecursionError:
        digest_key, keys = b"", {}
    # There is at least one key, and all ids and keys have the right lengths.
    if {*map(len, keys)} != {ID_BYTES} or {*map(len, (digest_key, *keys.values()))} != {KEY_BYTES}:
        raise UsageError(f"{path} is not a key file from `raftoral keys create`")
    return digest_key, keys


def _encode(digest_key: bytes, keys: dict[bytes, bytes]) -> bytes:
    pairs = [[key_id.hex(), key.hex()] for key_id, key in keys.items()]
    return json.dumps({"digest": digest_key.hex(), "keys": pairs}, indent=2).encode()


def _write(path: Path, digest_key: bytes, keys: dict[bytes, bytes]) -> None:
    """Create and sync a key file with mode 0600. Raises `UsageError` if it exists or cannot be written."""
    try:
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(_encode(digest_key, keys))
            file.flush()
            sync_file(file.fileno())
    except OSError as error:
        raise UsageError(f"cannot create {path}: {error.strerror}") from None
    sync_folder(path.parent)
