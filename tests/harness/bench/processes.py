"""Real node processes for benchmarks and tests: started, killed, restarted, always cleaned up."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import httpx

from tests.ports import next_port

if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import TracebackType

APP = Path(__file__).with_name("app.py")


def free_port() -> int:
    """Return a port of loopback that no other test uses, each time another one."""
    return next_port()


@dataclass
class Member:
    """One node process."""

    number: int
    folder: Path
    listen: str
    http: str
    join: tuple[str, ...] = ()
    app: Path = APP
    arguments: tuple[str, ...] = ()
    environment: dict[str, str] = field(default_factory=dict)
    under: tuple[str, ...] = ()
    """A program that runs it, such as a tracer that becomes no parent of it."""
    in_memory: bool = False
    process: subprocess.Popen[bytes] | None = None
    storage_only: bool = False

    @property
    def url(self) -> str:
        """Where its HTTP API is."""
        return f"http://{self.http}"

    @property
    def log(self) -> Path:
        """What it wrote to stdout and stderr."""
        return self.folder / f"node-{self.number}.log"

    def start(self) -> None:
        """Start the process; `wait_ready` tells when it serves."""
        command = [*self.under, sys.executable, "-m", "raftoral", "start"]
        command += ["--listen", self.listen, "--http", self.http]
        command += ["--storage-only"] if self.storage_only else ["--app", f"{self.app}:registry"]
        data = ":memory:" if self.in_memory else str(self.folder / f"node-{self.number}")
        command += ["--data", data]
        for seed in self.join:
            command += ["--join", seed]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [*command, *self.arguments],
                stdout=log,
                stderr=subprocess.STDOUT,
                env={**os.environ, "RAFTORAL_TRUST": "user", **self.environment},
            )

    def wait_ready(self, client: httpx.Client, seconds: float = 120) -> None:
        """Return when the node answers; fail with its log if it does not."""
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            if self.process is None or self.process.poll() is not None:
                break
            try:
                if client.get(f"{self.url}/healthz", timeout=2).status_code == 200:
                    return
            except httpx.HTTPError:
                pass
            time.sleep(0.02)
        raise AssertionError(f"node {self.number} does not serve:\n{self.log.read_text()}")

    def describe(self) -> str:
        """Return its exit code, if it has exited, and the end of its log."""
        code = self.process and self.process.poll()
        state = "has not exited" if code is None else f"has exited with code {code}"
        return f"node {self.number} {state}. Its log ends:\n{self.log.read_text()[-8000:]}"

    def kill(self) -> float:
        """Kill -9; return when, on the monotonic clock."""
        assert self.process is not None
        at = time.monotonic()
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()
        return at

    def stop(self) -> int:
        """End it cleanly; return its exit code."""
        assert self.process is not None
        self.process.terminate()
        try:
            return self.process.wait(timeout=15)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
            raise


class Cluster:
    """Node processes in a folder, three unless said otherwise; leaves nothing running."""

    def __init__(
        self, folder: Path, *, app: Path = APP, own: bool = False, size: int = 3, **member: Any
    ) -> None:
        """``own``: the caller brings the last node, so one less is started here."""
        self.client = httpx.Client(timeout=15)
        self.members: list[Member] = []
        self._own = own
        self._new = lambda number, join: Member(
            number,
            folder,
            f"127.0.0.1:{free_port()}",
            f"127.0.0.1:{free_port()}",
            join,
            app,
            **member,
        )
        self._add(size - own)

    def _add(self, count: int) -> list[Member]:
        """Return so many new members, which have not been started."""
        new = []
        for _ in range(count):
            # Each joins by the one before it, so that all may start at once and ids are in order.
            join = (self.members[-1].listen,) if self.members else ()
            new.append(self._new(len(self.members) + 1, join))
            self.members.append(new[-1])
        return new

    def __enter__(self) -> Self:
        try:
            self._start(self.members)
            if not self._own:
                self.wait_full()
        except BaseException:
            self.__exit__(None, None, None)
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for member in self.members:
            if member.process is not None and member.process.poll() is None:
                member.process.kill()
                member.process.wait()
        self.client.close()

    def serving(self) -> list[Member]:
        """Return the members that have the application."""
        return [each for each in self.members if not each.storage_only]

    def open_storage_only(self) -> None:
        """Restart storage-only members with the application, so that their copies of the runs can be read."""
        for member in self.members:
            if member.storage_only:
                member.stop()
                member.storage_only = False
                self._start([member])
                self.wait_full(60)

    def grow(self, size: int) -> None:
        """Start more nodes, until there are so many; return once they serve."""
        self._start(self._add(size - len(self.members)))

    def _start(self, members: Sequence[Member]) -> None:
        for member in members:
            member.start()
        for member in members:
            member.wait_ready(self.client)

    def wait_full(self, seconds: float = 20) -> None:
        """Return when every execution group has three voters and every node sees the others."""
        until, size = time.monotonic() + seconds, len(self.members) + self._own
        while time.monotonic() < until:
            views = [self.get(member, "/v1/status") for member in self.members]
            groups = [group for view in views for group in view["groups"] if group["member"]]
            seated = {
                node["id"] for view in views[:1] for node in view["nodes"] if node.get("seats")
            }
            voters = min(5, size)
            for view in views[:1]:
                if view.get("format", 0) >= 5 and any(node["zone"] for node in view["nodes"]):
                    voters = len(view["groups"][0]["meant"])  # Zones can make group 0 smaller.
            if all(
                len(group["members"]) == (min(3, size) if group["id"] else voters)
                and (
                    {*group["learners"]} <= seated
                    if group["id"]
                    else len(group["learners"]) == size - voters
                )
                and group["leader"]
                for group in groups
            ) and all(node["alive"] for view in views for node in view["nodes"]):
                return
            time.sleep(0.05)
        raise AssertionError(f"the cluster is not complete: {views}")

    def get(self, member: Member, path: str) -> Any:
        """Return the JSON that a node answers."""
        try:
            answer = self.client.get(member.url + path)
        except httpx.ConnectError as error:
            error.add_note(member.describe())
            raise
        assert answer.status_code == 200, answer.text
        return answer.json()

    def post(self, member: Member, path: str, body: dict[str, Any]) -> Any:
        """Post JSON and return the answer."""
        answer = self.client.post(member.url + path, json=body)
        assert answer.status_code < 300, answer.text
        return answer.json()
