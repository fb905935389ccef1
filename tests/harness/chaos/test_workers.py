"""Real workers with real nodes: behind nginx and over TLS; and the laws of their ledger."""

import ssl
from datetime import UTC, datetime

import httpx
import pytest

from raftoral import Client
from raftoral.security.certificates import create_authority, issue
from tests.harness.bench.processes import Cluster, Member, free_port
from tests.harness.bench.worker_processes import Fleet
from tests.harness.chaos.proxied import NGINX, Nginx
from tests.harness.chaos.workers import APP, PATIENCE_S, Entry, judge, read_ledger, violations
from tests.waiting import until

RESULT = {"first": "a", "second": "b", "once": "c"}
LEDGER = [
    Entry(event, "r", *each, "a", 1, 0) for each in RESULT.items() for event in ("start", "end")
]


@pytest.mark.parametrize(
    ("entries", "may_repeat", "found"),
    [
        ([*LEDGER, LEDGER[0]], True, []),
        ([*LEDGER, LEDGER[0]], False, ["r: first started 2 times"]),
        ([*LEDGER, LEDGER[4]], True, ["r: once started 2 times"]),
        (LEDGER[:-1], True, ["r: once has a result that no call returned"]),
        ([*LEDGER, LEDGER[2]._replace(after="x")], True, ["r: a committed part had two results"]),
    ],
)
def test_the_judge_finds_each_broken_promise(entries, may_repeat, found):
    """In a ledger with one line too many or too few."""
    assert [*violations({"r": RESULT}, entries, may_repeat=may_repeat)] == found


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.skipif(NGINX is None, reason="nginx is not installed: apt install nginx-light")
def test_a_worker_behind_nginx_keeps_its_steps_when_the_proxy_is_killed(tmp_path, monkeypatch):
    """Every connection has TLS, and nginx sends each request to another node."""
    now, port = datetime.now(UTC), free_port()
    create_authority(certs := tmp_path / "certs", "fleet", now)
    monkeypatch.setattr(Member, "url", property(lambda member: f"https://{member.http}"))
    cluster = Cluster(tmp_path, app=APP, size=2)
    for member in cluster.members:
        tls = issue(certs, name := f"n{member.number}", ["127.0.0.1"], now)
        member.arguments = ("--name", name, "--tls", str(tls), "--https", "--groups", "2")
    cluster.client = httpx.Client(
        timeout=60, verify=ssl.create_default_context(cafile=certs / "ca.crt")
    )
    proxy = f"""
        upstream nodes {{ {" ".join(f"server {each.http};" for each in cluster.members)} }}
        server {{
            listen 127.0.0.1:{port} ssl;
            ssl_certificate {tls}/node.crt;
            ssl_certificate_key {tls}/node.key;
            location / {{ proxy_pass https://nodes; proxy_ssl_protocols TLSv1.3; }}
        }}"""
    (tmp_path / "ledger").touch()
    with cluster, Client(cluster.members[0].url, tls=certs, patience=PATIENCE_S) as client:
        environment = {
            "CHAOS_JOURNAL": str(tmp_path / "ledger"),
            "RAFTORAL_TOKEN": client.create_token("work"),
            "RAFTORAL_CLIENT_TLS": str(certs),
        }
        with Fleet(
            tmp_path, f"{APP}:activities", [f"https://127.0.0.1:{port}"], **environment
        ) as fleet:
            with Nginx(tmp_path, proxy, port):
                fleet.wait_for(worker := fleet.start())
                ids = [client.start("fleet.order", 600).id for _ in range(6)]
                until(lambda: any(each.step == "once" for each in read_ledger(tmp_path)))
            until(
                lambda: any(
                    (each.step, each.event) == ("once", "end") for each in read_ledger(tmp_path)
                )
            )
            with Nginx(tmp_path, proxy, port):
                assert judge(tmp_path, client, ids, may_repeat=False) == []
                client.revoke_token(environment["RAFTORAL_TOKEN"])
                assert worker.wait(PATIENCE_S) == 2, fleet.log(worker)
