"""Two releases in one cluster: the one before this, from the history of the repository, and this one."""

from __future__ import annotations

import asyncio
import io
import subprocess
import sys
import tarfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Self

import httpx
import pytest

from raftoral import Node
from raftoral.codec import pack_record
from raftoral.errors import DefinitionRefused, NodeStopped, ReleaseTooOld, UsageError
from raftoral.formats import NEWEST, OLDEST, RELEASES
from raftoral.ids import MANAGEMENT, GroupId, NodeId
from raftoral.lang.verify import decode as decode_program
from raftoral.machines import management
from raftoral.runtime.cluster.releases import Release
from tests.bench import app
from tests.bench.processes import Cluster, Member, free_port

if TYPE_CHECKING:
    from types import TracebackType

pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("processes")]

BEFORE = "de5885096ac063b2b33c14b701f403faa1aab007"
"""The last revision of release 0.2."""

ROOT = Path(__file__).parents[3]


@pytest.fixture
def before(tmp_path: Path) -> dict[str, str]:
    """Return the environment in which a process runs the release before this one."""
    command = ["git", "-C", str(ROOT), "archive", BEFORE, "raftoral", "grammar", "workflows"]
    try:
        archive = subprocess.run(command, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        pytest.skip(f"revision {BEFORE[:7]} is not here: this is no clone with the whole history")
    folder = tmp_path / "before"
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(folder, filter="data")
    # Safe: what is in the working folder of the process would come first otherwise.
    return {"PYTHONPATH": str(folder), "PYTHONSAFEPATH": "1"}


class Load:
    """Runs that are started one after the other, at all nodes in turn, until the end of the block."""

    def __init__(self, cluster: Cluster) -> None:
        self.results: list[int] = []
        self._urls = [member.url for member in cluster.members]
        self._ends = threading.Event()
        self._pool = ThreadPoolExecutor(1)

    def __enter__(self) -> Self:
        self._working = self._pool.submit(self._work)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._ends.set()
        self._working.result()

    def wait(self, count: int) -> None:
        """Return when so many runs more have ended."""
        wanted = len(self.results) + count
        while len(self.results) < wanted and not self._working.done():
            time.sleep(0.02)

    def _work(self) -> None:
        with httpx.Client(timeout=15) as client:
            while not self._ends.is_set():
                self.results.append(self._run(client, len(self.results)))

    def _run(self, client: httpx.Client, number: int) -> int:
        """Return the result of one run; ask the next node where one is down."""
        body = {"name": "bench.ten", "input": {"seed": number}, "id": f"r-{number}"}
        for turn in range(number, number + 1_000):
            try:
                url = self._urls[turn % len(self._urls)]
                answer = client.post(f"{url}/v1/runs", json={**body, "wait_ms": 5_000})
                if answer.status_code < 300 and answer.json()["status"] != "running":
                    return int(answer.json()["result"])
                assert answer.status_code in (200, 201, 202, 503), answer.text
            except httpx.TransportError:
                time.sleep(0.02)
        raise AssertionError(f"run {number} does not end")


def _replace(
    cluster: Cluster, member: Member, release: dict[str, str], *arguments: str, kill: bool = False
) -> None:
    """Start a node again with another release, as an operator would: once the cluster is whole."""
    cluster.wait_full()
    member.kill() if kill else member.stop()
    member.environment, member.arguments = release, arguments
    member.start()
    member.wait_ready(cluster.client)


def _upgrade(member: Member, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "raftoral", "upgrade", "--node", member.url, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.long
def test_a_cluster_is_upgraded_and_goes_back_under_load_until_the_upgrade_is_finished(
    tmp_path: Path, before: dict[str, str]
) -> None:
    """No run is lost, no state differs, and what is new waits until no node can go back."""
    this: dict[str, str] = {}
    cluster = Cluster(tmp_path, environment=before)
    first, second, third = cluster.members
    third.environment = this  # A new node joins an old cluster, and gets its snapshots.
    with cluster, Load(cluster) as load:
        _replace(cluster, second, this, "--zone", "b", kill=True)
        refused = _upgrade(second, "--finish")
        assert (refused.returncode, "node 1 (node-1) runs" in refused.stderr) == (2, True), refused
        said = _upgrade(second)
        assert "node 1 (node-1) runs release before 0.3: stop it, install" in said.stdout, said
        _replace(cluster, first, this, "--zone", "a")
        # All have the new release now, and one goes back.
        _replace(cluster, third, before)
        _replace(cluster, third, this, "--zone", "c")
        view = cluster.get(first, "/v1/status")
        assert view["format"] == OLDEST
        assert [node["zone"] for node in view["nodes"]] == ["", "", ""]
        said = _upgrade(third, "--finish")
        assert (said.returncode, "nothing is left to do" in said.stdout) == (0, True), said
        until = time.monotonic() + 10
        while [node["zone"] for node in cluster.get(first, "/v1/nodes")["nodes"]] != [*"abc"]:
            assert time.monotonic() < until
            time.sleep(0.05)
        # The release before does not open the folder any more, and says so.
        third.stop()
        third.environment, third.arguments = before, ()
        third.start()
        assert third.process is not None
        assert third.process.wait(20) == 2
        assert (
            f"has format {NEWEST}, this version of Raftoral reads format 1" in third.log.read_text()
        )
        load.wait(5)
    assert load.results == [45 + number for number in range(len(load.results))]
    asyncio.run(_compared(cluster))


async def _compared(cluster: Cluster) -> None:
    """Open the folders of all nodes once more, and compare their states."""
    nodes = [
        Node(app.registry, data=member.folder / f"node-{member.number}", listen=member.listen)
        for member in cluster.members
    ]
    await asyncio.gather(*(node.start() for node in nodes))
    try:
        async with asyncio.timeout(20):
            for group in (MANAGEMENT, GroupId(1)):
                while await _compare(nodes, group) < len(nodes):  # noqa: ASYNC110  # it has no event
                    await asyncio.sleep(0.1)
        for node in nodes:
            warnings = (await node.status()).warnings
            assert "state_differs" not in [each.code for each in warnings]
    finally:
        for node in nodes:
            await node.stop()


async def _compare(nodes: list[Node], group: GroupId) -> int:
    """Have the leader of a group compare its members; return how many it could compare."""
    for node in nodes:
        engine = node._engine
        assert engine is not None
        if engine.host.groups[group].reigns:
            return await node._call(engine.services.comparing.compare(group))
    return 0


def test_a_node_that_cannot_read_a_command_stops_and_names_the_release_that_can() -> None:
    """It does not refuse it, as it does with damaged bytes, since newer nodes have applied it."""

    async def main() -> None:
        node = await Node(app.registry, listen=f"127.0.0.1:{free_port()}").start()
        engine = node._engine
        assert engine is not None
        host = engine.host

        async def propose(command: bytes) -> object:
            return await host.propose(GroupId(1), command, 5)

        result = await node._call(propose(b"\x93damaged"))
        assert result[0] == "refused"  # type: ignore[index]
        applied = host.groups[GroupId(1)].store.applied
        engine.services.releases.known[NodeId(9)] = Release("9.1", NEWEST + 1)
        # In one entry with others, as settlements are.
        future = pack_record(
            ["many", [pack_record(["publish", 1, "x"]), pack_record(["dance", 1])]]
        )
        with pytest.raises(NodeStopped):
            await node._call(propose(future))
        failure = await node.failed()
        assert isinstance(failure, ReleaseTooOld)
        assert "holds the command `dance`" in str(failure)
        assert "install release 9.1 for it, and start it again" in str(failure)
        assert host.groups[GroupId(1)].store.applied == applied
        await node.stop()

    asyncio.run(main())


def test_an_older_release_cannot_join_a_cluster_that_uses_what_is_new() -> None:
    """A cluster that this release founds uses its newest format at once."""

    async def main() -> None:
        async with Node(app.registry, listen=f"127.0.0.1:{free_port()}") as node:
            view = await node.status()
            assert (view.format, view.upgrade) == (NEWEST, "")
            engine = node._engine
            assert engine is not None
            old = ["nonce", "old", "127.0.0.1:1", ""]
            with pytest.raises(UsageError, match=f"uses what release {RELEASES[NEWEST]} brought"):
                await node._call(engine.transport.call(engine.node, "cluster.join", old, 5))

    asyncio.run(main())


def test_forms_of_format_3_wait_for_its_upgrade(monkeypatch: pytest.MonkeyPatch) -> None:
    """Those of format 2 do not, and a function is stored without its lines."""
    old = "fn f() -> int { return 1 }  workflow old version 1 () { log f()  restart with () on newest }"
    new = 'workflow new version 1 () { log "abc"[1:] }'

    async def main() -> None:
        async with Node(listen="127.0.0.1:0") as node:
            monkeypatch.setattr(management, "cluster_format", lambda _reader: 2)
            with pytest.raises(DefinitionRefused, match=r"uses `xs\[a:b\]`"):
                await node.deploy(new)
            await node.deploy(old)
            assert not decode_program((await node.definition("old", 1)).ir).places
            monkeypatch.undo()
            assert len(await node.deploy(new)) == 1

    asyncio.run(main())


@pytest.mark.parametrize(
    ("form", "body"),
    [
        ("after until", "signal go()  race { on go {}  after until self.started + 3h {} }"),
        ("on newest", "sleep 1s  restart with () on newest"),
        ("compute ... limit", 'compute a.b() limit "mails"'),
    ],
)
def test_new_forms_of_the_language_wait_for_the_end_of_the_upgrade(
    form: str, body: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The release before would call the program damaged. The rest of the file is not deployed either."""
    old = "activity a.b()  workflow old version 1 () { compute a.b() }"
    both = f"{old}  workflow new version 1 () {{ {body} }}"

    async def main() -> None:
        async with Node(listen="127.0.0.1:0") as node:
            monkeypatch.setattr(management, "cluster_format", lambda _reader: OLDEST)
            with pytest.raises(DefinitionRefused, match=f"uses `{form}`.*raftoral upgrade"):
                await node.deploy(both)
            assert await node.definitions() == []
            await node.deploy(old)
            monkeypatch.undo()
            assert len(await node.deploy(both)) == 2

    asyncio.run(main())
