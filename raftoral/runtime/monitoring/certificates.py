"""The warnings about certificates that only their own node can give.

Nodes report the expiry of their peer certificates to each other, so `raftoral doctor` warns of that at any node. They
do not report a separate certificate of the HTTP API, nor that a renewal has put unusable files in place. The node keeps
its old certificate then, so the error would otherwise show only at its next restart.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.interface.views import WarningView
from raftoral.runtime.monitoring.health import check_api_certificate
from raftoral.values import millis_of, millis_since_epoch

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.runtime.monitoring.observed import Observed


def api_certificate_expiry(engine: Observed) -> Iterator[WarningView]:
    """Warn if the HTTP API has a certificate of its own that expires soon.

    ``engine`` is the running node. If the API uses the node's peer certificate (``of_node``), the warning about that
    one covers it.
    """
    certificate = engine.api_certificate
    if certificate and (info := certificate.current().info) and not certificate.of_node:
        until, lifetime = millis_since_epoch(info.until), millis_of(info.lifetime)
        yield from check_api_certificate(certificate.files.cert, until, lifetime, engine.wall())


def refused_certificates(engine: Observed) -> Iterator[WarningView]:
    """Warn of certificate files that have changed but are not in use, and of those in use that peers would refuse."""
    loaders = (engine.tls, engine.api_certificate)
    # `refusal` says why the files on disk are not in use. Equal texts give one warning.
    for refusal in dict.fromkeys(each.refusal for each in loaders if each and each.refusal):
        yield WarningView(
            "certificate_refused",
            "warning",
            f"this node keeps using its old certificate: {refusal}",
            "Put the right files in place before the node restarts; it loads them by itself",
        )
    # `distrust` says why a peer with the same CAs would refuse the certificate that is in use.
    if engine.tls is not None and engine.tls.loaded.distrust:
        yield WarningView(
            "certificate_untrusted",
            "warning",
            engine.tls.loaded.distrust,
            "Replace the files; the node loads them by itself",
        )
