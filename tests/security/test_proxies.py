"""A proxy's callers can be anyone, so its requests do not get the trust of its connection."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING

import httpx
import pytest

from raftoral import BlockingNode, Registry
from tests.security.access import Secured

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.long

HEADERS = """
    Forwarded Via X-Forwarded-For X-Forwarded-Host X-Forwarded-Proto X-Real-IP X-Original-URI CF-Connecting-IP
    True-Client-IP X-Envoy-External-Address CDN-Loop
""".split()  # noqa: SIM905


@pytest.mark.parametrize("trust", ["user", "all"])
def test_a_forwarded_request_needs_a_token(trust: str, tmp_path: Path) -> None:
    """On the folder's socket, and on the port unless that trusts everyone."""
    options = {"listen": "127.0.0.1:0", "http": "127.0.0.1:0", "groups": 1, "trust": trust}
    refused = 401 if trust == "user" else 200
    with BlockingNode(Registry(), data=tmp_path, **options) as node:
        bearer = {"authorization": f"Bearer {node.create_token('read')}"}
        (path,) = (each for each in tmp_path.iterdir() if each.is_socket())
        for transport, status in ((None, refused), (httpx.HTTPTransport(uds=str(path)), 401)):
            with httpx.Client(base_url=node.url, transport=transport, trust_env=False) as http:
                assert http.get("/v1/runs").status_code == 200
                for header in ({name: "x"} for name in HEADERS):
                    assert http.get("/v1/runs", headers=header).status_code == status, header
                    assert http.get("/v1/runs", headers=header | bearer).status_code == 200
                assert http.get("/readyz", headers={"via": "x"}).status_code == 200
        url = httpx.URL(node.url)
        with socket.create_connection((url.host, url.port)) as nginx, nginx.makefile() as reply:
            nginx.sendall(b"GET /v1/runs HTTP/1.0\r\nHost: %s\r\n\r\n" % url.netloc)
            assert reply.readline().split()[1] == str(refused)


def test_only_a_clients_certificate_counts_for_a_proxy(tmp_path: Path) -> None:
    """Somebody has chosen its scopes, while a node's certificate has all."""
    site = Secured(tmp_path, Registry())
    with site.node:
        for tls, status in ((site.issue("n2"), 401), (site.issue("proxy", "read"), 200)):
            with site.http(tls=tls) as http:
                assert http.get("/v1/runs").status_code == 200
                assert http.get("/v1/runs", headers={"via": "x"}).status_code == status
