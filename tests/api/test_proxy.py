"""A node behind the system's nginx: with its default settings, and as docs/operate/proxy.md configures it."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import quote

import httpx
import pytest

from raftoral import BlockingNode, Client, Registry
from raftoral.errors import LimitExceeded, Unavailable
from raftoral.security import certificates
from raftoral.security.tls import client_context
from tests.harness.bench.processes import free_port
from tests.harness.chaos.proxied import NGINX, Nginx
from tests.waiting import until

PAGE = Path(__file__).parents[2] / "docs" / "operate" / "proxy.md"
FLOWS = """
workflow gate version 1 (who: string) -> string {
  signal open(note: string)
  await open as got
  return "{who}: {got.note}"
}
workflow outer version 1 (who: string) -> string {
  call said = gate(who)
  return said
}
"""

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(NGINX is None, reason="nginx is not installed: apt install nginx-light"),
    pytest.mark.processes,
]


class Site:
    """A node that can be restarted at its address, and proxies in front of it."""

    def __init__(self, folder, stack):
        self.folder, self._stack = folder, stack
        self.address, self._listen = (f"127.0.0.1:{free_port()}" for _ in range(2))
        self.start()
        stack.callback(lambda: self.node.stop())
        self.node.deploy(FLOWS)
        self.token = self.node.create_token("all")

    def start(self):
        """Start the node on its data."""
        where = {"data": self.folder / "data", "listen": self._listen, "http": self.address}
        self.node = BlockingNode(Registry(), groups=1, **where).__enter__()

    def proxy(self, upstream=""):
        """Start an nginx with nothing but `proxy_pass`; return its URL and its access log."""
        port = free_port()
        location = f"location / {{ proxy_pass http://{upstream or self.address}; }}"
        folder = self.serve(f"server {{ listen 127.0.0.1:{port}; {location} }}", port)
        return f"http://127.0.0.1:{port}", folder / "access.log"

    def serve(self, server, port):
        """Start an nginx; return its folder."""
        (folder := self.folder / str(port)).mkdir()
        self._stack.enter_context(Nginx(folder, server, port))
        return folder


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A node with two workflows."""
    with ExitStack() as stack:
        yield Site(tmp_path_factory.mktemp("proxy"), stack)


def test_a_request_and_a_stream_wait_for_a_restart(site):
    """Both get 502 from nginx meanwhile; the stream's first event comes while it is open."""
    url, log = site.proxy()
    with Client(url, token=site.token, patience=60) as client, ThreadPoolExecutor() as pool:
        client.start("gate", "ann", id="restart")
        views = client.watch("restart")
        assert not next(views).ended
        site.node.stop()
        shown, rest = pool.submit(client.show, "restart"), pool.submit(list, views)
        refused = r'/restart{} HTTP/1.1" 502'
        until(lambda: all(re.search(refused.format(x), log.read_text()) for x in ("", "/watch")))
        site.start()
        assert shown.result().id == "restart"
        client.signal("restart", "open", {"note": "go"})
        assert rest.result()[-1].result == "ann: go"


def test_a_proxy_without_a_node_is_a_node_that_is_not_there(site):
    """The next URL is used; and a cluster that was never reached is not waited for."""
    dead, log = site.proxy(f"127.0.0.1:{free_port()}")
    with Client([dead, site.proxy()[0]], token=site.token) as client:
        assert client.status().node == 1
    with Client(dead, patience=600) as client, pytest.raises(Unavailable, match=r"proxy.*502"):
        client.status()
    until(lambda: log.read_text().count(" 502 ") == 2)


def test_the_consoles_cookie_is_secure(site):
    """By default nginx hides the browser's Host, and adds no header of its own."""
    url, _ = site.proxy()
    with httpx.Client(base_url=url, trust_env=False, timeout=30) as web:
        for origin, secure in (("https://flows.example", True), (url, False)):
            signed = web.post("/session", json={"token": site.token}, headers={"origin": origin})
            assert ("Secure" in signed.headers["set-cookie"]) == secure


def test_limits_of_the_proxy_are_typed_errors(site):
    """Its default limit for a request line is 8 KiB."""
    with Client(site.proxy()[0], token=site.token) as client:
        with pytest.raises(LimitExceeded, match=r"proxy.*414"):
            client.list(where=f'step == "{"ü" * 1_500}"')
        assert b"".join(client.backup()).startswith(b"raftoral backup")


@pytest.mark.release
def test_the_documented_configuration(site, monkeypatch):
    """It ends TLS and keeps the slash in the id of a child run; a path in `proxy_pass` would not."""
    now, port = datetime.now(UTC), free_port()
    certificates.create_authority(site.folder / "ca", "shop", now)
    files = certificates.issue(site.folder / "ca", "flows", ["127.0.0.1"], now)
    (server,) = re.findall(r"```nginx\n(.*?)```", PAGE.read_text(), re.DOTALL)
    here = {"443": f"127.0.0.1:{port}", "/etc/ssl/flows": files, "127.0.0.1:7480": site.address}
    site.serve(re.sub("|".join(here), lambda found: str(here[found[0]]), server), port)
    url = f"https://127.0.0.1:{port}"
    monkeypatch.setenv("RAFTORAL_CLIENT_TLS", str(files))
    with Client(url, token=site.token) as client:
        run = client.start("outer", "a\u2028b\x85c", id="parent")
        (child,) = until(lambda: [each.id for each in client.list() if each.parent == "parent"])
        assert "/" in child
        assert next(client.watch(child)).id == child
        client.signal(child, "open", {"note": "go"})
        assert run.result(30) == "a\u2028b\x85c: go"
    with httpx.Client(verify=client_context(files), trust_env=False, timeout=90) as web:
        signed = web.post(f"{url}/session", json={"token": site.token})
        assert "Secure" in signed.headers["set-cookie"]
        path, auth = f"/runs/{quote(child, safe='')}", {"authorization": f"Bearer {site.token}"}
        assert web.get(url + path).status_code == 200
        decoding, _ = site.proxy(f"{site.address}/")
        assert web.get(f"{decoding}/v1{path}", headers=auth).status_code == 404
