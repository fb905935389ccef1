"""The earlier module of the views of workers. Pickles that earlier releases wrote name it."""

from raftoral.interface.worker_views import (
    RemoteActivityView,
    TakerView,
    WorkerCheckView,
    WorkersView,
)

__all__ = ["RemoteActivityView", "TakerView", "WorkerCheckView", "WorkersView"]
