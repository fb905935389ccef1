"""Find the chain of CAs that a certificate depends on, to know when it expires.

A node's certificate is valid for a year, but the intermediate CA that issued it expires next week. The node must be
able to say so. Only OpenSSL decides whether a chain is trusted, but `ssl` shows a chain only for a connection, and none
that has expired. So this module builds the chain as OpenSSL would: trusted issuers come first, issuers match by name
and key, and one that is valid now is preferred.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from raftoral.errors import UsageError
from raftoral.security.certificates import CertificateInfo, read, summarize

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime
    from pathlib import Path


def issuers_of(
    path: Path, bundle: Sequence[bytes], now: datetime
) -> list[tuple[CertificateInfo, bool]]:
    """Return the issuers of a file's first certificate, towards the root, and whether each is from ``bundle``.

    ``bundle`` holds the trusted certificates in DER. The rest of the file may hold intermediate ones.
    """
    try:
        current, *untrusted = x509.load_pem_x509_certificates(read(path))
    except ValueError:
        raise UsageError(f"{path} holds a damaged certificate") from None
    trusted = []
    for data in bundle:
        # OpenSSL reads more than the standard allows. Skip what `cryptography` cannot parse.
        with suppress(ValueError, x509.InvalidVersion):
            certificate = x509.load_der_x509_certificate(data)
            # The subject is parsed lazily. Read it here, where an error is harmless.
            if certificate.subject:
                trusted.append(certificate)
    chain = []
    while issuer := _best_issuer(current, trusted, now) or _best_issuer(current, untrusted, now):
        # Like OpenSSL, use only trusted certificates from the first trusted one on.
        if is_trusted := issuer in trusted:
            untrusted.clear()
        # Use each certificate once, or two that have signed each other would make an endless loop.
        (trusted if is_trusted else untrusted).remove(issuer)
        chain.append((summarize(issuer), is_trusted))
        # It has signed itself, so it is the root.
        if _may_have_issued(issuer, issuer):
            break
        current = issuer
    return chain


def _best_issuer(
    certificate: x509.Certificate, candidates: Sequence[x509.Certificate], now: datetime
) -> x509.Certificate | None:
    """Return a candidate that may have issued a certificate: one that is valid now, then the last to expire."""
    return max(
        (each for each in candidates if _may_have_issued(each, certificate)),
        key=lambda each: (
            each.not_valid_before_utc <= now < each.not_valid_after_utc,
            each.not_valid_after_utc,
        ),
        default=None,
    )


def _may_have_issued(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    if _canonical(issuer.subject) != _canonical(certificate.issuer):
        return False
    try:
        certificate.verify_directly_issued_by(issuer)
    except InvalidSignature:
        return False
    except ValueError, TypeError, UnsupportedAlgorithm:
        pass  # Only OpenSSL can check it, for example if the two names differ in their encoding.
    return True


def _canonical(name: x509.Name) -> list[str]:
    """Return a name in a form that ignores case and the amount of white space."""
    return name.rfc4514_string().lower().split()
