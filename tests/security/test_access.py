"""Who may do what on a real node, by HTTPS and gRPC: nothing that is not declared."""

from __future__ import annotations

import asyncio
import logging
import re
import socket
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING
from unittest.mock import patch

import grpc
import httpx
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import (
    ProtoReflectionDescriptorDatabase,
)

from raftoral import BlockingNode, Client, Forbidden, Registry, Unauthenticated
from raftoral.api import proto, server
from raftoral.api.app import ENDPOINTS
from raftoral.cli import main
from raftoral.errors import Unavailable, UsageError
from raftoral.runtime.cluster import access
from raftoral.security import certificates
from raftoral.security.tokens import SCOPES, digest_of
from raftoral.system.assets import asset
from tests.harness.bench.processes import free_port
from tests.security.access import Secured, call
from tests.security.sites import Site, on, total, whole

if TYPE_CHECKING:
    from collections.abc import Iterator

DOCS = Path(__file__).parents[2] / "docs"
SECRET = "s3cr3t"
LEAKY = """
activity leak(text: string) timeout 1s
workflow leaky version 1 (text: string, again: bool) search kept {
  checkpoint kept = text
  log text
  if again { compute leak(text) retry 9 backoff 1h..1h }
  fail text
}
"""


def leak(text: str) -> None:
    """Fail with what it was given."""
    raise ValueError(text)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    """A node that has the examples."""
    registry = Registry()
    registry.activity("leak")(leak)
    made = Secured(tmp_path_factory.mktemp("secured"), registry)
    with made.node:
        made.node.deploy(asset("workflows") / "ping_pong.rwf")
        made.node.deploy(LEAKY)
        yield made


def declared() -> dict[str, set[str]]:
    """Return the scopes of each operation as the reference has them."""
    page = (DOCS / "reference" / "access.md").read_text()
    table = page.partition("| scopes | operations |")[2].partition("\n\n")[0]
    rows = re.findall(r"^\| ([a-z ]+) \| (`.*`) \|$", table, re.MULTILINE)
    return {
        name: {*scopes.split()} - {"and", "none"}
        for scopes, names in rows
        for name in re.findall(r"\w+", names)
    }


@pytest.mark.long
def test_every_operation_with_every_kind_of_caller(site: Secured) -> None:
    """No token, a made-up, revoked or expired one, each scope alone, and all but each."""
    node, needs = site.node, declared()
    assert sorted(needs) == sorted(each.name for each in ENDPOINTS)
    revoked, expired = node.create_token("all"), node.create_token("all", expires="1ms")
    assert node.revoke_token(revoked) == []
    callers: dict[str, set[str]] = {each: set() for each in ("", "rft_0", revoked, expired)}
    for scope in SCOPES:
        callers |= {node.create_token([*has]): has for has in ({scope}, {*SCOPES} - {scope})}
    with site.channel(site.issue("evil", *SCOPES, by="foreign")) as channel:
        for token, has in callers.items():
            wanted = {
                name: 0 if scopes <= has else 403 if has else 401 for name, scopes in needs.items()
            }
            with site.http(token) as http:
                for each in ENDPOINTS:
                    path = re.sub(r"{\w+}", "x", each.path).replace(
                        "valid/x", f"valid/{digest_of(token)}"
                    )
                    path += "?limit=0" * (each.name == "changes")  # Or it would never end.
                    status = http.request(each.method, path, json={}).status_code
                    assert status * (status in (401, 403, 500)) == wanted[each.name], (
                        each.name,
                        has,
                    )
            for method, each in proto.METHODS.items():
                given = {
                    name: digest_of(token) if name == "digest" else "x"
                    for name in proto.path_fields(each).values()
                }
                given |= {"where": "?"} if each.name == "changes" else {}
                try:
                    call(channel, token, method, **given)
                    status = 0
                except grpc.RpcError as error:
                    codes = {
                        "UNAUTHENTICATED": 401,
                        "PERMISSION_DENIED": 403,
                        "INVALID_ARGUMENT": 0,
                        "NOT_FOUND": 0,
                    }
                    status = codes[error.code().name]
                assert status == wanted[each.name], (method, has)


@pytest.mark.long
def test_a_certificate_has_its_scopes_until_it_is_revoked(site: Secured) -> None:
    """One of another authority does not even connect."""
    with (
        site.http(tls=site.issue("evil", *SCOPES, by="foreign")) as http,
        pytest.raises(httpx.TransportError),
    ):
        http.get("/livez")
    folder = site.issue("ci", "read")
    with Client(site.node.node.url, tls=folder, token="") as client:
        assert client.nodes()
        with pytest.raises(Forbidden, match="needs the scope admin"):
            client.tokens()
        assert (
            main(["certs", "revoke", str(folder / "node.crt"), "--node", str(site.folder / "data")])
            == 0
        )
        with pytest.raises(Unauthenticated, match="revoked"):
            client.nodes()


def test_a_token_that_was_just_used_is_refused_once_it_is_revoked(site: Secured) -> None:
    """A node reuses its last check only while group 0 is unchanged."""
    token = site.node.create_token("all")
    with site.http(token) as http, patch("raftoral.runtime.cluster.access.VALID_FOR_S", 60):
        assert http.get("/v1/runs").status_code == 200
        site.node.revoke_token(token)
        assert http.get("/v1/runs").status_code == 401


def test_a_request_that_is_open_ends_with_its_token(site: Secured) -> None:
    """A thief cannot keep one ready, and make a new token with it."""
    token = site.node.create_token("all")

    def body() -> Iterator[bytes]:
        yield b"{"
        time.sleep(0.2)
        site.node.revoke_token(token)
        yield b'"name": "ping_pong", "input": [1], "id": "thief"}'

    with site.http(token) as http:
        assert (
            http.post(
                "/v1/runs", content=body(), headers={"content-type": "application/json"}
            ).status_code
            == 401
        )
    assert not site.node.list(where='id == "thief"')


def test_no_token_is_logged_and_no_stranger_is_parsed(
    site: Secured, caplog: pytest.LogCaptureFixture
) -> None:
    """A token may stand in the path that revokes it."""
    token = site.node.create_token("act")
    with caplog.at_level(logging.INFO, "raftoral.audit"), site.http(token) as http:
        assert http.delete(f"/v1/tokens/{token}").status_code == 403
    assert "/v1/tokens/rft_... (needs revoke_token)'" in caplog.text
    for caller, code in (("", "UNAUTHENTICATED"), (token, "INVALID_ARGUMENT")):
        with site.channel() as channel, pytest.raises(grpc.RpcError, match=code):
            call(channel, caller, "Start", name="ping_pong", input_json="1e" + "9" * 30)


def test_trusting_the_whole_network_has_to_be_meant() -> None:
    """TLS does not make it safe."""
    with (
        pytest.raises(UsageError, match="has full access"),
        BlockingNode(data=":memory:", http="0.0.0.0:0", trust="all"),
    ):
        pass


@pytest.mark.long
def test_without_the_scope_values_no_answer_has_one(site: Secured) -> None:
    """With the scope each of these answers has the secret; and no filter can guess it."""
    node = site.node
    node.put_schedule("s", "leaky", [SECRET, False], when="every 9d")
    for run, again in (("failed", False), ("waits", True)):
        node.start("leaky", SECRET, again, id=run)
        while len(node.history(run).events) < 4:
            time.sleep(0.01)
    paths = ["runs", "runs/waits", "schedules", "schedules/s"]
    paths += [f"runs/failed{each}" for each in ("", "/history", "/events", "/watch")]
    with (
        site.http(node.create_token("read")) as blind,
        site.http(node.create_token("read,values")) as seeing,
    ):
        for path in paths:
            assert SECRET in seeing.get(f"/v1/{path}").text, path
            hidden = blind.get(f"/v1/{path}").raise_for_status().text
            assert SECRET not in hidden, path
            assert not re.search(r'"bytes":"[^"]', hidden), path
        for path in (
            'runs?attributes={"kept":"a"}',
            'runs?where=cells.kept>"a"',
            'counts?where=cells.kept>"a"',
        ):
            assert (
                blind.get(f"/v1/{path}").status_code,
                seeing.get(f"/v1/{path}").status_code,
            ) == (403, 200)


@pytest.mark.long
def test_ping_pong_by_grpc_http_and_the_command_line(
    site: Secured,
    caplog: pytest.LogCaptureFixture,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """One token serves all three, and each change is in the audit log, without the token or a value."""
    token = site.node.create_token("read,values,act", name="ann")
    caplog.set_level(logging.INFO, "raftoral.audit")
    with site.channel() as channel, site.http(token) as http:
        call(channel, token, "Start", name="ping_pong", input_json="[3]", id="game")
        (answer,) = call(
            channel, token, "Update", run="game", name="ping", payload_json='{"text": "a"}'
        )
        assert answer.value_json == '"pong a"'
        assert http.post("/v1/runs/game/updates/ping", json={"payload": {"text": SECRET}}).json()[
            "answered"
        ]
        assert [(each.what, each.outcome, each.who[-5:]) for each in caplog.records] == [
            ("POST /v1/runs (game)", "ok", "(ann)"),
            *[("POST /v1/runs/game/updates/ping", "ok", "(ann)")] * 2,
        ]
        assert not [each for each in (token, SECRET) if each in caplog.text]
        monkeypatch.setenv("RAFTORAL_TOKEN", token)
        monkeypatch.setenv("RAFTORAL_CLIENT_TLS", str(site.folder / "public"))
        assert (
            main(
                [
                    "update",
                    "game",
                    "ping",
                    "--payload",
                    '{"text": "c"}',
                    "--node",
                    site.node.node.url,
                ]
            )
            == 0
        )
        assert "pong c" in capsys.readouterr().out
        assert call(channel, token, "Watch", run="game")[-1].result_json == '"the last ping was c"'
        assert call(channel, token, "Follow", run="game")[-1].kind == "RunEnded"
        assert proto.SERVICE in ProtoReflectionDescriptorDatabase(channel).get_services()
        assert (
            health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest()).status == 1
        )


def test_the_options_of_a_retry_have_their_own_grpc_method() -> None:
    """The released message of `Retry` keeps its fields."""
    plain, full = (
        {*proto.message_classes(each)[0].DESCRIPTOR.fields_by_name}
        for each in ("Retry", "RetryWithOptions")
    )
    assert plain == {"run", "generation", "new_keys", "by"}
    assert full - plain == {"version", "other_undo", "dry_run"}


def test_the_proto_file_is_the_service(rewrite: bool) -> None:
    """Clients are generated from it, so a line may be added, but none may change."""
    lines = ['syntax = "proto3";', "", f"package {proto.PACKAGE};", "", "service Raftoral {"]
    for each in proto.FILE.service[0].method:
        endpoint = proto.METHODS[each.name]
        said = f"{endpoint.summary} {endpoint.description}".strip()
        lines.append(f"  // {said} Scopes: {endpoint.scopes}.")
        lines.append(  # With full type names: inside the service, a method hides the message of its name.
            f"  rpc {each.name}({each.input_type}) returns ({'stream ' * each.server_streaming}{each.output_type});"
        )
    for message in proto.FILE.message_type:
        lines += ["}", "", f"message {message.name} {{"]
        for field in message.field:
            scalar = field.Type.Name(field.type).removeprefix("TYPE_").lower()
            kind = field.type_name.removeprefix(f".{proto.PACKAGE}.") or scalar
            lines.append(
                f"  {'optional' if field.proto3_optional else 'repeated'} {kind} {field.name} = {field.number};"
            )
    text = "\n".join([*lines, "}\n"])
    if rewrite:
        (DOCS / "raftoral.proto").write_text(text)
    assert text == (DOCS / "raftoral.proto").read_text()


def test_only_listed_origins_may_call(site: Secured) -> None:
    """A browser asks first."""
    with site.http() as http:
        for origin, status in (("https://ops.example", 200), ("https://evil.example", 400)):
            asked = {"origin": origin, "access-control-request-method": "POST"}
            assert http.options("/v1/runs", headers=asked).status_code == status


def test_the_api_shows_a_renewed_certificate_at_once(site: Secured) -> None:
    """No restart is needed, and a broken file leaves the old one in use."""
    file = site.issue("n1") / "node.crt"
    wanted = certificates.inspect(file).serial
    for _ in range(2):
        with site.http() as http:
            tls = http.get("/livez").extensions["network_stream"].get_extra_info("ssl_object")
            assert int(tls.getpeercert()["serialNumber"], 16) == int(wanted, 16)
        file.write_text("broken")
    site.issue("n1")


@pytest.mark.long
def test_connections_that_never_shake_hands_are_bounded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They could use up the descriptors that the database needs."""
    monkeypatch.setattr(server, "connections_max", lambda: 1)
    monkeypatch.setattr("raftoral.api.connections.RESERVE", 0)
    monkeypatch.setattr("raftoral.api.connections.IDLE_AFTER_SECONDS", 60.0)
    with Secured(tmp_path, Registry()).node as node:
        address = "127.0.0.1", int(node.node.url.rpartition(":")[2])
        with socket.create_connection(address), socket.create_connection(address, 10) as second:
            assert second.recv(1) == b""


@pytest.mark.release
def test_a_node_that_is_cut_off_is_named_and_refuses_tokens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Here the others cut it off, because its certificate is revoked; with a new one it comes back by itself."""
    monkeypatch.setattr(access, "CONFIRM_WITHIN_S", 1.0)

    async def test(site: Site) -> None:
        first, _, third = [await site.start(site.node(name, first=name == "a")) for name in "abc"]
        while len((await first.status()).groups[0].members) < 3:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        token = await first.create_token("read")
        await third.check_token(digest_of(token))
        await first.revoke_certificate(certificates.inspect(third.config.tls.cert).serial)
        assert 3 in await first.revoke_token(token)
        await third.check_token(digest_of(token))
        monkeypatch.setattr(access, "CUT_OFF_S", 0.0)
        with pytest.raises(Unavailable, match="cut off"):
            await third.check_token(digest_of(token))
        certificates.issue(tmp_path / "certs", "c", (), datetime.now(UTC), force=True)
        await whole(third, 3)
        assert (await third.tokens())[0].state == "revoked"

    on(tmp_path, test)


@pytest.mark.release
def test_a_cluster_changes_to_tls_node_by_node(tmp_path: Path) -> None:
    """After each restart all nodes reach each other, and a run completes."""

    async def test(site: Site) -> None:
        own = {
            name: {
                "listen": site.first if name == "a" else f"127.0.0.1:{free_port()}",
                "first": name == "a",
            }
            for name in "abc"
        }
        nodes = {
            name: await site.start(site.node(name, tls=None, name=name, **own[name]))
            for name in own
        }
        for mode in ("accept", "prefer", "require"):
            for name in own:
                await nodes[name].stop()
                nodes[name] = await site.start(site.node(name, tls_mode=mode, **own[name]))
                await whole(nodes[name], 3)
                assert await nodes[name].run(total, 3) == 6

    on(tmp_path, test)
