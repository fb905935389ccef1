"""Declarations of all operations that a cluster offers, as data, with one module per feature.

Declarations do no I/O and import no service. `raftoral.runtime.handlers` executes them on a node. The HTTP
routes, OpenAPI, gRPC, scopes and the audit log are derived from them.
"""

from typing import Final

from raftoral.interface.operations import (
    approvals,
    cluster,
    definitions,
    deletion,
    runs,
    schedules,
    start_batches,
    streams,
    work,
)
from raftoral.interface.operations.base import declared_in

OPERATIONS: Final = declared_in(
    runs, approvals, streams, schedules, definitions, cluster, deletion, work, start_batches
)
