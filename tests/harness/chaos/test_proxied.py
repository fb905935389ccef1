"""Peers behind the system's nginx, with the settings of the guide."""

import pytest

from raftoral.errors import Unavailable
from tests.harness.bench.processes import free_port
from tests.harness.chaos.__main__ import run
from tests.harness.chaos.proxied import NGINX, SCHEMES, PeerProxy
from tests.transport.transport import ONE, TWO, on
from tests.waiting import until_async

pytestmark = [
    pytest.mark.long,
    pytest.mark.processes,
    pytest.mark.skipif(NGINX is None, reason="nginx is not installed: apt install nginx-light"),
]


@pytest.mark.release
@pytest.mark.parametrize("scheme", ["https", "grpcs"])
def test_a_short_chaos_through_nginx_keeps_every_promise(tmp_path, scheme, capsys):
    """Kills of a node and of the proxy lose nothing, and settle nothing twice."""
    findings = run(2, 7, tmp_path, peers=scheme)
    assert findings.holds, findings
    assert "kills of the proxy: 1" in capsys.readouterr().out


@pytest.mark.parametrize("scheme", SCHEMES)
def test_calls_and_refusals_pass_the_proxy(tmp_path, scheme, monkeypatch):
    """Also more bytes than nginx allows by default, and the last frame before a close. Errors name their cause."""

    async def echo(_sender, body):
        return body

    async def test(cluster):
        one, two, wary = [(await cluster.add(n)).transport for n in (1, 2, 3)]
        one.serve("echo", echo, allow_unidentified=True)
        upstreams = [one.address, two.address, f"127.0.0.1:{free_port()}"]
        with PeerProxy(tmp_path, scheme, upstreams) as proxy:
            if scheme.endswith("s"):
                with pytest.raises(Unavailable, match=r"not trusted.*SSL_CERT_FILE"):
                    await wary.call(proxy.urls[0], "echo", None, 30)
            monkeypatch.setenv("SSL_CERT_FILE", proxy.authority)
            with pytest.raises(Unavailable, match=r"peers/n3 leads to no node.*502"):
                await two.call(proxy.urls[2], "echo", None, 30)
            two.set_peers({ONE: proxy.urls[0]})
            await until_async(two.connected)
            for n in range(50):
                body = bytes([n]) * 200_000
                assert await two.call(ONE, "echo", body, 30) == body
            expelled = []
            one.is_removed = lambda _node: True
            two.on_expelled = lambda: expelled.append(True)
            one.hang_up(TWO)
            await until_async(lambda: expelled)

    on("http", test)
