"""The deprecated first HTTP client, kept for existing callers. Its methods forward to `raftoral.Client`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftoral.advice.deprecated import warn
from raftoral.client import clients
from raftoral.client.clients import history_of
from raftoral.client.wire import DEFAULT_URL, run_blocking
from raftoral.errors import RaftoralError, WorkflowFailed

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime
    from typing import Self

    import httpx

    from raftoral.interface.views import (
        ClusterView,
        DefinitionView,
        HistoryView,
        NodeView,
        Policy,
        RunView,
        ScheduleView,
        Status,
    )

__all__ = ["DEFAULT_URL", "Client", "history_of"]


class Client:
    """Deprecated: use `raftoral.Client`, which has the methods of `Node`."""

    def __init__(
        self,
        url: str = DEFAULT_URL,
        *,
        timeout: float = 10.0,
        patience: float = 5.0,
        transport: httpx.BaseTransport | None = None,
    ) -> None:
        warn("raftoral.client.http.Client", "use raftoral.Client")
        self._new = clients.Client(url, timeout=timeout, patience=patience, transport=transport)

    @property
    def url(self) -> str:
        return self._new.url

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._new.close()

    def deploy(self, source: str, path: str = "<text>") -> list[DefinitionView]:
        return self._new.deploy(source, path=path)

    def definitions(self) -> list[DefinitionView]:
        return self._new.definitions()

    def start(
        self,
        name: str,
        input: Any = None,
        *,
        id: str | None = None,
        version: int | None = None,
        policy: Policy = "join",
    ) -> RunView:
        return self.show(self._new.start_run(name, input, id=id, version=version, policy=policy).id)

    def fork(
        self, run_id: str, position: int, *, new_id: str | None = None, version: int | None = None
    ) -> RunView:
        return self.show(self._new.fork(run_id, position, new_id=new_id, version=version).id)

    def retry(self, run_id: str) -> int:
        return self._new.retry(run_id)

    def show(self, run_id: str, *, wait_ms: int = 0) -> RunView:
        return self.wait(run_id, wait_ms / 1000) if wait_ms else self._new.show(run_id)

    def watch(self, run_id: str, timeout: float | None = None) -> Iterator[RunView]:
        return clients.watch_changes(self._new, run_id, timeout)

    def wait(self, run_id: str, timeout: float | None = None) -> RunView:
        return self._new.wait(run_id, timeout)

    def runs(
        self,
        status: Status | None = None,
        name: str | None = None,
        limit: int = 100,
        after: str | None = None,
        **filters: Any,
    ) -> list[RunView]:
        return self._new.list(status, name, limit, after, **filters)

    def history(self, run_id: str, *, local: bool = False) -> HistoryView:
        return self._new.history(run_id, local=local)

    def history_body(self, run_id: str, *, local: bool = False) -> dict[str, Any]:
        return clients.history_json(self._new, run_id, local=local, generation=None)

    def follow(self, run_id: str) -> Iterator[dict[str, Any]]:
        return clients.follow_json(self._new, run_id)

    def query(self, run_id: str, name: str, *, consistent: bool = False) -> Any:
        return self._new.query(run_id, name, consistent=consistent)

    def signal(self, run_id: str, name: str, payload: Any = None, *, id: str | None = None) -> None:
        self._new.signal(run_id, name, payload, id=id)

    def update(
        self,
        run_id: str,
        name: str,
        payload: Any = None,
        *,
        id: str | None = None,
        timeout: float | None = None,
    ) -> Any:
        return self._new.update(run_id, name, payload, id=id, timeout=timeout)

    def complete_callback(self, token: str, value: Any = None) -> None:
        self._new.complete_callback(token, value)

    def fail_callback(
        self, token: str, name: str, message: str = "", details: dict[str, Any] | None = None
    ) -> None:
        self._new.fail_callback(token, WorkflowFailed(name, message, details or {}))

    def beat_callback(self, token: str) -> None:
        self._new.beat_callback(token)

    def cancel(self, run_id: str, reason: str = "", *, request: str | None = None) -> None:
        self._new.cancel(run_id, reason=reason, request=request)

    def terminate(self, run_id: str, reason: str = "", *, request: str | None = None) -> None:
        self._new.terminate(run_id, reason=reason, request=request)

    def pause(self, run_id: str, reason: str = "", *, request: str | None = None) -> None:
        self._new.pause(run_id, reason=reason, request=request)

    def resume(self, run_id: str, *, request: str | None = None) -> None:
        self._new.resume(run_id, request=request)

    def put_schedule(
        self, schedule: str, name: str, input: Any = None, *, when: str, **options: Any
    ) -> ScheduleView:
        return self._new.put_schedule(schedule, name, input, when=when, **options)

    def schedule(self, schedule: str) -> ScheduleView:
        return self._new.schedule(schedule)

    def schedules(self) -> list[ScheduleView]:
        return self._new.schedules()

    def pause_schedule(
        self, schedule: str, reason: str = "", *, request: str | None = None
    ) -> None:
        self._new.pause_schedule(schedule, reason=reason, request=request)

    def resume_schedule(self, schedule: str, *, request: str | None = None) -> None:
        self._new.resume_schedule(schedule, request=request)

    def drop_schedule(self, schedule: str) -> None:
        self._new.drop_schedule(schedule)

    def trigger_schedule(self, schedule: str, at: datetime | None = None) -> str:
        return self._new.trigger_schedule(schedule, at=at)

    def backfill_schedule(self, schedule: str, start: datetime, end: datetime) -> list[str]:
        return self._new.backfill_schedule(schedule, start, end)

    def status(self) -> ClusterView:
        return self._new.status()

    def nodes(self) -> list[NodeView]:
        return self._new.nodes()

    def remove_node(self, node: int | str) -> None:
        self._new.remove_node(node)

    def healthy(self) -> bool:
        try:
            run_blocking(self._new.node.http.request("GET", "/healthz", exact=False))
        except RaftoralError:
            return False
        return True
