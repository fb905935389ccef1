"""Protocols for the parts of a running engine that status and metrics read.

The engine is the object that holds all components of a node. It imports the monitoring modules, so they cannot import
it. They take an `Observed` instead, which also lists all that they may depend on.
"""

# ruff: noqa: D102
from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from raftoral.groups.host import Host
    from raftoral.ids import GroupId, Millis, NodeId
    from raftoral.interface.views import WarningView
    from raftoral.registry.loader import Loader
    from raftoral.runtime.base.backpressure import Lane
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.cluster.group_times import GroupTimes
    from raftoral.runtime.cluster.node_reports import Condition, NodeReports
    from raftoral.runtime.cluster.releases import Releases
    from raftoral.runtime.config import NodeConfig
    from raftoral.runtime.definitions.versions import Versions
    from raftoral.runtime.environment import Network
    from raftoral.runtime.execution.counters import Counters
    from raftoral.runtime.execution.driver.cache_budget import CacheBudget
    from raftoral.runtime.execution.driver.executor import Executor
    from raftoral.runtime.execution.remote.service import RemoteSteps
    from raftoral.runtime.execution.replays.guard import SlowCode
    from raftoral.runtime.monitoring.damage import Damage
    from raftoral.runtime.monitoring.readiness import FirstReadiness
    from raftoral.runtime.monitoring.replica_check import ReplicaChecker
    from raftoral.runtime.monitoring.status_methods import StatusMethods
    from raftoral.runtime.monitoring.symptoms import SymptomExchange
    from raftoral.runtime.queues.permits import Permits
    from raftoral.runtime.queues.queues import Queues
    from raftoral.runtime.transactions.receipts import Receipts
    from raftoral.runtime.visibility.counts import Counts
    from raftoral.security.api_certificate import ApiCertificate
    from raftoral.security.tls import Tls


class ObservedServices(Protocol):
    """The services that monitoring reads.

    ``routing`` finds and calls the Raft groups, and ``times`` compares their times with the clocks. ``damage`` reports
    a corrupt store. ``node_reports`` and ``releases`` know each node's disk space, certificates and release.
    ``permits`` has the places in queues that this node uses, and ``receipts`` concerns the outboxes in the
    application's databases.
    """

    routing: Routing
    times: GroupTimes
    damage: Damage
    node_reports: NodeReports
    releases: Releases
    replica_checker: ReplicaChecker
    versions: Versions
    counts: Counts
    queues: Queues
    permits: Permits
    receipts: Receipts


class Observed(Protocol):
    """The members of `raftoral.runtime.engine.Engine` that monitoring reads.

    ``host`` drives the node's Raft groups, ``executors`` execute their runs, and ``loader`` loads workflow code.
    ``lanes`` are the admission queues, one for each class of requests, and ``warnings`` come from startup. ``phase``
    describes the current stage of startup or shutdown, and ``waiting`` why the node cannot serve requests yet.
    ``condition`` returns the node's disk space and certificate expiry.

    ``remote`` gives steps to workers, and ``cache_budget`` limits the memory of waiting runs. ``symptoms`` exchanges
    the nodes' reports on their own health. ``incarnation`` is the id of this start of the node. ``slow_code`` returns
    the workflow code that has computed for too long, and ``wall`` the wall clock.
    """

    config: NodeConfig
    host: Host
    loader: Loader
    transport: Network
    executors: dict[GroupId, Executor]
    remote: RemoteSteps
    counters: Counters
    cache_budget: CacheBudget
    lanes: dict[str, Lane]
    warnings: list[WarningView]
    tls: Tls | None
    api_certificate: ApiCertificate | None
    status_methods: StatusMethods
    symptoms: SymptomExchange
    readiness: FirstReadiness
    incarnation: str
    is_running: bool
    is_stopping: bool
    phase: str

    @property
    def services(self) -> ObservedServices: ...
    @property
    def node(self) -> NodeId: ...
    @property
    def cluster(self) -> str: ...
    @property
    def waiting(self) -> str: ...
    def slow_code(self) -> list[SlowCode]: ...
    def wall(self) -> Millis: ...
    def condition(self) -> Condition: ...
