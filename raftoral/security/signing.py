"""Sign and verify deployments, so that a node can accept new code only from holders of a private key.

A *deployment* is a set of serialized workflow definitions. A signature covers all of them together, so none can be
omitted or replaced. The key pair is Ed25519, in two PEM files.
"""

from __future__ import annotations

from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from raftoral.errors import DefinitionRefused, UsageError
from raftoral.security.certificates import read, refuse_to_replace, write

if TYPE_CHECKING:
    from collections.abc import Iterable

PURPOSE: Final = b"raftoral deployment 1\0"
"""Prefix of the signed data, so that a signature made for another purpose is never valid for a deployment."""

_PEM: Final = serialization.Encoding.PEM


def create_keys(folder: Path, *, force: bool = False) -> tuple[Path, Path]:
    """Create ``deploy.key`` and ``deploy.pub``, and return their paths."""
    secret, public = folder / "deploy.key", folder / "deploy.pub"
    refuse_to_replace((secret, public), force)
    key = Ed25519PrivateKey.generate()
    form, unencrypted = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    write(secret, key.private_bytes(_PEM, form, unencrypted), 0o600)
    public_pem = key.public_key().public_bytes(
        _PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    write(public, public_pem, 0o644)
    return secret, public


def sign(path: Path, definitions: Iterable[bytes]) -> bytes:
    """Sign ``definitions`` with the private key in a file. Raises `UsageError` if the file has no such key."""
    try:
        key = serialization.load_pem_private_key(read(path), password=None)
    except ValueError, TypeError:
        key = None
    if not isinstance(key, Ed25519PrivateKey):
        raise UsageError(
            f"{path} holds no key for deployments; give the file deploy.key from `raftoral certs deployer`"
        )
    return key.sign(_signed_bytes(definitions))


class Verifier:
    """Verifies the signatures of deployments against a public key."""

    def __init__(self, path: str | Path) -> None:
        """Load the public key from a file. Raises `UsageError` if the file has no such key."""
        try:
            key = serialization.load_pem_public_key(read(Path(path)))
        except ValueError:
            key = None
        if not isinstance(key, Ed25519PublicKey):
            raise UsageError(
                f"{path} holds no public key for deployments; give the file deploy.pub from `raftoral certs deployer`"
            )
        self._key = key

    def check(self, definitions: Iterable[bytes], signature: bytes) -> None:
        """Raise `DefinitionRefused` unless the private key has signed exactly these definitions."""
        try:
            self._key.verify(signature, _signed_bytes(definitions))
        except InvalidSignature:
            reason = (
                "the signature is from another key, or for other code"
                if signature
                else "this one has no signature"
            )
            raise DefinitionRefused(
                f"this node accepts signed deployments only, and {reason}; deploy with --sign KEY"
            ) from None


def _signed_bytes(definitions: Iterable[bytes]) -> bytes:
    # The digests are sorted, so the order of the definitions does not matter.
    return PURPOSE + b"".join(sorted(sha256(each).digest() for each in definitions))
