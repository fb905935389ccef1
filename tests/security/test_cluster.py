"""Whole nodes with certificates: they form a cluster, and others stay out of it."""

from __future__ import annotations

import base64
import logging
from random import Random
from typing import TYPE_CHECKING

import pytest

from raftoral import (
    Node,
    UsageError,
)
from raftoral.formats import NEWEST
from raftoral.ids import Millis, NodeId
from raftoral.runtime.config import NodeConfig
from raftoral.security.tls import TlsFiles
from raftoral.transport.base import Local
from raftoral.transport.tcp import TcpTransport
from tests.harness.bench.processes import free_port
from tests.security.authorities import Authority
from tests.security.sites import Site, on, registry, total, whole

if TYPE_CHECKING:
    from pathlib import Path


@pytest.mark.long
def test_three_nodes_run_a_workflow_over_mutual_tls(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Three nodes join, run, lose one, take it back, all by certificates; no key is ever logged."""
    caplog.set_level(logging.DEBUG)

    async def test(site: Site) -> None:
        first = await site.start(site.node("alpha", first=True))
        second = await site.start(site.node("beta"))
        third = site.node("gamma")
        await third.start()
        await whole(first, 3)
        assert [node.name for node in await first.nodes()] == ["alpha", "beta", "gamma"]
        assert await second.run(total, 5, id="one") == 20
        await third.stop()
        assert await second.run(total, 6, id="two") == 30
        third = await site.start(Node(registry(), config=third.config))
        await whole(third, 3)
        assert await third.run(total, 6, id="two") == 30
        assert (await third.history("one")).sha256 == (await first.history("one")).sha256

    on(tmp_path, test)
    for key in tmp_path.rglob("*.key"):
        secret = "".join(key.read_text().splitlines()[1:-1])
        assert len(base64.b64decode(secret)) > 100
        assert secret[:40] not in caplog.text
    assert "PRIVATE KEY" not in caplog.text


@pytest.mark.long
def test_a_certificate_joins_under_its_own_name_only(tmp_path: Path) -> None:
    """Neither another name nor the nonce of another node makes a certificate somebody else's."""

    async def test(site: Site) -> None:
        await site.start(site.node("alpha", first=True))
        await site.start(site.node("beta"))
        thief = TcpTransport(
            Local("", NodeId(0), "omega"),
            "127.0.0.1:0",
            wall=lambda: Millis(0),
            random_below=Random(1).randrange,
            tls=site.authority.tls("omega"),
        )
        nonce = (site.folder / "beta" / "join").read_text()
        with pytest.raises(UsageError, match="only join under that name"):
            await thief.call(
                site.first, "cluster.join", ["new", "beta", "127.0.0.1:9", "", NEWEST, False], 5
            )
        with pytest.raises(UsageError, match="joined as 'beta' before"):
            await thief.call(
                site.first, "cluster.join", [nonce, "omega", "127.0.0.1:9", "", NEWEST, False], 5
            )
        await thief.close()

    on(tmp_path, test)


@pytest.mark.long
def test_who_cannot_join_is_told_at_once(tmp_path: Path) -> None:
    """Another CA, or no TLS, is a message for the joiner, and the cluster stays as it was."""

    async def test(site: Site) -> None:
        first = await site.start(site.node("alpha", first=True))
        other = Authority.create(tmp_path / "other").files("beta")
        with pytest.raises(UsageError, match=r"cannot join: .* from another CA"):
            await site.node("beta", tls=other).start()
        plain = NodeConfig(listen=f"127.0.0.1:{free_port()}", join=(site.first,))
        with pytest.raises(UsageError, match=r"cannot join: .* start both with --tls"):
            await Node(config=plain).start()
        assert len(await first.nodes()) == 1

    on(tmp_path, test)


@pytest.mark.long
def test_one_name_for_certificate_folder_and_option(tmp_path: Path) -> None:
    """A node starts neither under another name than its certificate's nor on another's folder."""

    async def test(site: Site) -> None:
        with pytest.raises(UsageError, match="belongs to 'alpha', not to 'omega'"):
            await site.node("alpha", first=True, name="omega").start()
        async with site.node("alpha", first=True, name="alpha"):
            pass
        taken = site.node("omega", first=True, data=tmp_path / "alpha")
        with pytest.raises(UsageError, match="belongs to node 'alpha', but the certificate"):
            await taken.start()

    on(tmp_path, test)


def test_beyond_loopback_it_takes_certificates(tmp_path: Path) -> None:
    """A node listens beyond this machine with certificates, or in the clear if that is wanted."""
    files = TlsFiles.of_folder(tmp_path)
    with pytest.raises(UsageError, match="--tls"):
        NodeConfig(listen="0.0.0.0:7400").checked()
    NodeConfig(listen="0.0.0.0:7400", tls=files).checked()
    NodeConfig(listen="0.0.0.0:7400", insecure=True).checked()
