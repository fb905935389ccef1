"""The certificate that a node's HTTPS and gRPC servers present, reloaded when its files change."""

from __future__ import annotations

import logging
import threading
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from raftoral.errors import UsageError
from raftoral.security.tls import FileWatcher, check_node_files, https_context

if TYPE_CHECKING:
    from collections.abc import Callable
    from ssl import SSLContext

    from raftoral.security.tls import TlsFiles

log = logging.getLogger("raftoral.api")


class Loaded(NamedTuple):
    """A certificate that passed the checks: as a context for HTTPS, and as the key and chain in PEM for gRPC.

    ``until`` is its expiry time, or None if it is in a form that only OpenSSL reads.
    """

    context: SSLContext
    key: bytes
    chain: bytes
    until: datetime | None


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
        """Load the files, or raise `UsageError`. With ``of_node``, they are the node's own, and get its checks."""
        self.files, self.of_node, self.refusal = files, of_node, ""
        self._now, self._name, self._lock = now, "", threading.Lock()
        self._watched = FileWatcher(files.ca, files.cert, files.key)
        self._loaded = self._load()

    def current(self) -> Loaded:
        """Return the certificate for a new connection: the newest one that passed the checks."""
        with self._lock:
            if self._watched.changed():
                try:
                    self._loaded, self.refusal = self._load_replacement(), ""
                except UsageError as error:
                    self.refusal = str(error)
                    log.warning("the API keeps using its old certificate: %s", error)
            return self._loaded

    def _load_replacement(self) -> Loaded:
        loaded = self._load()
        if loaded.until is not None and loaded.until <= self._now():
            raise UsageError(f"{self.files.cert} expired on {loaded.until:%Y-%m-%d}")
        return loaded

    def _load(self) -> Loaded:
        # Imported late, so that only nodes with certificates pay for it.
        from raftoral.security.certificates import inspect, read

        files, name = self.files, self._name
        if self.of_node:
            name = check_node_files(files, self._now(), name)[0].node or ""
        context = https_context(files)
        try:
            until = inspect(files.cert).until
        except (UsageError, ValueError):
            until = None
            log.warning("the expiry of %s cannot be read, so it is not monitored", files.cert)
        self._name = name
        return Loaded(context, read(Path(files.key)), read(Path(files.cert)), until)
