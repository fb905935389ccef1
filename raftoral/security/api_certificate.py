"""The certificate that a node's HTTPS and gRPC servers present, reloaded when its files change.

A certificate is renewed on disk while the node runs, and new connections get the new one. If the new files are damaged,
expired or not valid yet, the servers keep the old certificate, and say why.
"""

from __future__ import annotations

import threading
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from raftoral.errors import UsageError
from raftoral.security.tls import FileWatcher, check_node_files, check_started, https_context
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Callable
    from ssl import SSLContext

    from raftoral.security.certificates import CertificateInfo
    from raftoral.security.tls import NodeChain, TlsFiles

log = OwnLogger("raftoral.api")


class Loaded(NamedTuple):
    """A certificate that passed the checks: as a context for HTTPS, and as the key and chain in PEM for gRPC.

    ``info`` is None if it is in a form that only OpenSSL reads.
    """

    context: SSLContext
    key: bytes
    chain: bytes
    info: CertificateInfo | None


class ApiCertificate:
    """The API's certificate. The servers and the health checks share one instance, from any thread.

    ``refusal`` says why the files now on disk are not in use, or is empty.
    """

    def __init__(
        self,
        files: TlsFiles,
        *,
        of_node: bool,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        """Load the files, or raise `UsageError`.

        With ``of_node``, the node uses the same files towards its peers. They must then pass the checks for that too,
        such as naming exactly one node.
        """
        self.files, self.of_node, self.refusal = files, of_node, ""
        self._now, self._lock = now, threading.Lock()
        self._node_chain: NodeChain | None = None
        """With ``of_node``, the last certificate that passed those checks, with which its replacement is compared."""
        self._watched = FileWatcher(files.ca, files.cert, files.key)
        self._loaded = self._load()

    def current(self) -> Loaded:
        """Return the certificate for a new connection: the newest one that passed the checks."""
        with self._lock:
            if self._watched.is_due(self._now()):
                try:
                    self._loaded, self.refusal = self._load_replacement(), ""
                except UsageError as error:
                    self.refusal = str(error)
                    self._watched.refused(error)
                    log.warning("the API keeps using its old certificate: %s", error)
            return self._loaded

    def _load_replacement(self) -> Loaded:
        """Like `_load`, but also refuse a certificate that is not valid now."""
        loaded = self._load()
        if (info := loaded.info) is not None:
            check_started(self.files.cert, info.since, self._now())
            if info.until <= self._now():
                raise UsageError(f"{self.files.cert} expired on {info.until:%Y-%m-%d}")
        return loaded

    def _load(self) -> Loaded:
        # Imported late, so that only nodes with certificates pay for it.
        from raftoral.security.certificates import inspect, read

        files = self.files
        if self.of_node:
            self._node_chain = check_node_files(files, self._now(), self._node_chain)
        context = https_context(files)
        try:
            info = inspect(files.cert)
        # OpenSSL has accepted the file above, so use it even if `cryptography` cannot parse it.
        except UsageError, ValueError:
            info = None
            log.warning("the expiry of %s cannot be read, so it is not monitored", files.cert)
        return Loaded(context, read(Path(files.key)), read(Path(files.cert)), info)
