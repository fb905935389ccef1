"""The helpers of `test_access.py` that other tests use too."""

from __future__ import annotations

import shutil
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import grpc
import httpx

from raftoral import BlockingNode, Registry
from raftoral.api import proto
from raftoral.security import certificates
from raftoral.security.tls import client_context


def call(channel: Any, token: str, method: str, /, **fields: Any) -> list[Any]:
    """Return the answers of a method."""
    asked, answer = proto.message_classes(method)
    stub = channel.unary_stream(
        f"/{proto.SERVICE}/{method}", asked.SerializeToString, answer.FromString
    )
    return [
        *stub(
            asked(**fields),
            metadata=[("authorization", f"Bearer {token}")] * bool(token),
            timeout=20,
        )
    ]


class Secured:
    """A node with certificates, and the ways to call it."""

    def __init__(self, folder: Path, registry: Registry) -> None:
        for name in ("own", "foreign"):
            certificates.create_authority(folder / name, name, datetime.now(UTC))
        self.folder = folder
        (folder / "public").mkdir()
        shutil.copy(folder / "own" / "ca.crt", folder / "public")
        anywhere = dict.fromkeys(("listen", "http", "grpc"), "127.0.0.1:0")
        self.node = BlockingNode(
            registry,
            data=folder / "data",
            groups=1,
            tls=self.issue("n1"),
            https=True,
            origins=["https://ops.example"],
            **anywhere,
        )

    def issue(self, name: str, *scopes: str, by: str = "own") -> Path:
        """Return the folder of a new certificate, which trusts the node."""
        made = certificates.issue(
            self.folder / by, name, (), datetime.now(UTC), force=True, scopes=scopes
        )
        shutil.copy(self.folder / "public" / "ca.crt", made)
        return made

    def http(self, token: str = "", tls: Path | None = None) -> httpx.Client:
        """Return a client of HTTPS."""
        headers = {"authorization": f"Bearer {token}"} if token else {}
        return httpx.Client(
            base_url=self.node.node.url,
            headers=headers,
            verify=client_context(tls or self.folder / "public"),
            trust_env=False,
            timeout=90,
        )

    def channel(self, tls: Path | None = None) -> Any:
        """Return a channel of gRPC."""
        own = [(tls / name).read_bytes() for name in ("node.key", "node.crt")] if tls else []
        credentials = grpc.ssl_channel_credentials(
            (self.folder / "public" / "ca.crt").read_bytes(), *own
        )
        return grpc.secure_channel(
            self.node.node.grpc_address, credentials, [("grpc.enable_http_proxy", 0)]
        )
