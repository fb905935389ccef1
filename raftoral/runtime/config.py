"""Every knob of a node, with its unit and its default."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import TYPE_CHECKING, Final

from raftoral.deprecated import IgnoredOptions
from raftoral.errors import UsageError
from raftoral.machines.commands import ID_RETENTION_MS, RETENTION_MS
from raftoral.machines.management import check_replicas
from raftoral.runtime.settings import LISTEN, STOP_GRACE_S, TAKEOVER_AFTER_S
from raftoral.security.tls import TlsFiles
from raftoral.transport.addresses import ip_of, is_loopback, split_address
from raftoral.values import span_of

if TYPE_CHECKING:
    from raftoral.security.keys import Codec

LOST_AFTER_MIN: Final = timedelta(seconds=10)
"""A node that restarts, or whose machine is busy, must not be taken for lost."""

RETENTION: Final = span_of(RETENTION_MS)
ID_RETENTION: Final = span_of(ID_RETENTION_MS)

GROUPS: Final = 12
"""The execution groups of a new cluster: as many nodes can own runs, and 36 can have a place.

With more groups, fewer steps share a log entry and its messages, so each step costs more.
"""


@dataclass(frozen=True, slots=True)
class NodeConfig(IgnoredOptions):
    """How one node runs.

    ``data`` None keeps everything in memory. Beside nodes with data folders such a node runs workflows, does
    not vote, and leaves the cluster when it stops. ``groups`` counts execution groups; it
    is fixed when the first node forms the cluster, and None means 32 then and "whatever it is" ever
    after. A run that is started here keeps its history and result for ``retention`` after its end, and
    its id stays taken for ``id_retention``, never less; a workflow may say otherwise. With ``tls`` peers
    talk by TLS 1.3, and the node's name is that of its certificate. A node that is to leave has
    ``leave_grace`` to end the attempts that it makes, unless its removal names another time; then others make
    them again. One that stops has ``stop_grace`` for that. A silent node keeps its runs for ``takeover_after``,
    unless its port refuses connections. With
    ``remove_lost_after``, which should be the same on all nodes, one that is not heard for so long
    is removed from the cluster, if others can take all its places. Nodes of one ``zone`` may fail
    together, so each group is spread over as many zones as there are.
    ``replicas`` is the number of voters of each execution group in a new cluster: 3, which None means too, or 5.
    With ``dev`` the code that is deployed here takes the place of other code under the same version.
    ``join`` may be the same on all nodes, and name this one too. With ``expect``, also the same on all, so
    many nodes found a cluster together if the seeds have none.
    With ``deploy_key``, a file with a public key, others can bring new code only if it is signed for that key.
    Each plain activity runs in up to ``activity_threads`` threads of its own; those that ask for a process in up
    to ``activity_processes``, started when needed, as many as processors by default.
    """

    data: str | None = None
    listen: str = LISTEN
    advertise: str = ""
    http: str = ""
    join: tuple[str, ...] = ()
    expect: int | None = None
    groups: int | None = None
    name: str = ""
    insecure: bool = False
    tls: TlsFiles | None = None
    tick_ms: int = 50
    heartbeat_ticks: int = 2
    election_ticks: int = 10
    request_timeout_s: float = 10.0
    retention: timedelta = RETENTION
    id_retention: timedelta = ID_RETENTION
    activity_threads: int = 256
    activity_processes: int = field(default_factory=lambda: os.cpu_count() or 1)
    leave_grace: timedelta = timedelta(hours=1)
    stop_grace: timedelta = timedelta(seconds=STOP_GRACE_S)
    remove_lost_after: timedelta | None = None
    zone: str = ""
    dev: bool = False
    deploy_key: str | None = None
    grpc: str = ""
    trust: str = "none"
    origins: tuple[str, ...] = ()
    https: bool = False
    https_cert: str = ""
    https_key: str = ""
    tls_mode: str = "require"
    encryption: str | Codec | None = None
    plain_cells: tuple[str, ...] = ()
    takeover_after: timedelta = timedelta(seconds=TAKEOVER_AFTER_S)
    replicas: int | None = None

    @property
    def election_timeout_s(self) -> float:
        """The shortest time without a leader after which a node campaigns."""
        return self.tick_ms * self.election_ticks / 1000

    @property
    def in_memory(self) -> bool:
        """Whether the node forgets everything when it stops."""
        return self.data is None

    @property
    def reachable_at(self) -> str:
        """The address that other nodes use."""
        return self.advertise or self.listen

    def check_trust(self, address: str) -> None:
        """Raise `UsageError` if an API at this address would be open to the network by mistake."""
        if self.trust == "all" and not self.insecure and not is_loopback(split_address(address)[0]):
            raise UsageError(
                f"with --trust all, everybody who reaches {address} can do everything; add --insecure if only your proxy can"
            )

    @property
    def https_files(self) -> TlsFiles | None:
        """The certificate of the API, with the authority for its clients; None without TLS."""
        if self.https_cert:
            return TlsFiles(self.tls.ca if self.tls else "", self.https_cert, self.https_key)
        return self.tls if self.https else None

    def bound_to(self, address: str) -> NodeConfig:
        """Return the same, with the port of ``address`` in place of port 0: the system has chosen it."""
        host, port = split_address(self.listen)
        if port:
            return self
        shown = f"[{host}]" if ":" in host else host
        return replace(self, listen=f"{shown}:{address.rpartition(':')[2]}")

    def checked(self) -> NodeConfig:
        """Return this configuration, or raise `UsageError` that says what to change."""
        for address in (self.listen, *self.join, *filter(None, (self.advertise,))):
            split_address(address)
        if self.groups is not None and not 1 <= self.groups <= 256:
            raise UsageError(f"--groups must be from 1 to 256, not {self.groups}")
        if self.replicas is not None:
            check_replicas(self.replicas)
        if self.expect is not None:
            self._check_founding(self.expect)
        if min(self.retention, self.id_retention) <= timedelta(0):
            raise UsageError("--retention and --id-retention must be longer than 0")
        if self.dev and self.join:
            raise UsageError(
                "a node for development (`dev`) replaces the code of versions, so it never joins a cluster; "
                "leave `join` out"
            )
        if self.stop_grace < timedelta(0):
            raise UsageError("--stop-grace must be 0 or longer")
        if self.takeover_after < timedelta(0):
            raise UsageError("--takeover-after must be 0 or longer")
        lost = self.remove_lost_after
        if lost is not None and lost < LOST_AFTER_MIN:
            raise UsageError(
                f"--remove-lost-after must be at least {LOST_AFTER_MIN.total_seconds():g} seconds, not "
                f"{lost.total_seconds():g}: a node that restarts is not lost"
            )
        if (
            (self.tls is None or self.tls_mode != "require")
            and not self.insecure
            and not is_loopback(split_address(self.listen)[0])
        ):
            raise UsageError(
                f"{self.listen} is not a loopback address, and peers would talk in the clear. "
                "Give the node a certificate by --tls (see `raftoral certs`), listen on 127.0.0.1, "
                "or say --insecure if the network is trusted"
            )
        self._check_access()
        return self

    def _check_access(self) -> None:
        if self.trust not in ("none", "user", "all"):
            raise UsageError(f"--trust is none, user or all, not {self.trust!r}")
        if self.tls_mode not in ("accept", "prefer", "require"):
            raise UsageError(f"--tls-mode is accept, prefer or require, not {self.tls_mode!r}")
        if bool(self.https_cert) != bool(self.https_key) or (
            self.https and not (self.tls or self.https_cert)
        ):
            raise UsageError("--https needs --tls, or both --https-cert and --https-key")
        for origin in self.origins:
            if not re.fullmatch(r"https?://[^/*]+", origin):
                raise UsageError(
                    f"an origin is written like https://ops.example.com, not {origin!r}"
                )

    def _check_founding(self, expect: int) -> None:
        if expect < 1 or not self.join:
            raise UsageError(
                "--expect is the number of nodes that found a cluster, 1 or more, and needs --join with "
                "the addresses of them all"
            )
        if (ip := ip_of(split_address(self.reachable_at)[0])) is not None and ip.is_unspecified:
            raise UsageError(
                f"other nodes cannot reach {self.reachable_at}; say --advertise HOST:PORT, another one on "
                "each node"
            )
