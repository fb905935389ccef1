"""Which certificate the API presents when its files change, and what the node reports about that."""

import asyncio
import shutil
import socket
import ssl
from datetime import UTC, datetime, timedelta

import pytest

from raftoral import Node, Registry, UsageError
from raftoral.cli import main
from raftoral.security import certificates
from raftoral.security.api_certificate import ApiCertificate
from raftoral.security.tls import Tls, TlsFiles

NOW = datetime.now(UTC)


@pytest.fixture
def certs(tmp_path):
    """Return the folder of a CA that is two years old."""
    certificates.create_authority(tmp_path / "certs", "shop", NOW - timedelta(730))
    return tmp_path / "certs"


def issue(certs, name="n1", days_left=365):
    """Issue a certificate for the host NAME.internal, and return its folder."""
    at = NOW - timedelta(365 - days_left)
    return certificates.issue(certs, name, [f"{name}.internal", "10.0.0.1"], at, force=True)


def deploy(source, target, names=("node.crt", "node.key")):
    """Replace files by rename, so that each is seen to change whatever the resolution of the clock."""
    for name in names:
        (target / name).rename(target / f"{name}.{len([*target.iterdir()])}")
        shutil.copy(source / name, target / name)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("of_node", "name", "days_left", "names", "says"),
    [
        (True, "n2", 365, ("node.crt", "node.key"), "is for 'n2', but this node is 'n1'"),
        (True, "n1", -1, ("node.crt", "node.key"), "expired on"),
        (False, "n1", -1, ("node.crt", "node.key"), "expired on"),
        (False, "n1", 365, ("node.crt",), "a certificate and its private key"),
    ],
)
def test_a_bad_replacement_is_refused_until_a_good_one_arrives(
    certs, tmp_path, of_node, name, days_left, names, says
):
    """HTTPS and gRPC both serve what `current` returns."""
    folder = shutil.copytree(issue(certs), tmp_path / "tls")
    certificate = ApiCertificate(TlsFiles.of_folder(folder), of_node=of_node)
    first = certificate.current()
    deploy(issue(certs, name, days_left), folder, names)
    assert certificate.current() is first
    assert says in certificate.refusal
    deploy(issue(certs), folder)
    assert certificate.current().chain == (folder / "node.crt").read_bytes() != first.chain
    assert not certificate.refusal


def node_of(**options):
    """Return a node with an API."""
    return Node(
        Registry(), data=":memory:", listen="127.0.0.1:0", http="127.0.0.1:0", groups=1, **options
    )


async def problems(node):
    """Return the codes and severities of a node's warnings, without notes."""
    return {
        (each.code, each.severity)
        for each in (await node.status()).warnings
        if each.severity != "note"
    }


@pytest.mark.long
def test_a_node_serves_the_certificate_that_it_says_it_keeps(certs, tmp_path):
    """It warns of the refused one. Nor does it accept the serial number of its CA for revocation."""
    folder = shutil.copytree(issue(certs), tmp_path / "tls")

    def connect(address):
        context = ssl.create_default_context(cafile=certs / "ca.crt")
        context.set_alpn_protocols(["h2", "http/1.1"])
        with socket.create_connection(("127.0.0.1", int(address.rpartition(":")[2]))) as plain:
            context.wrap_socket(plain, server_hostname="n1.internal").close()

    async def story():
        async with node_of(tls=folder, https=True, grpc="127.0.0.1:0") as node:
            deploy(issue(certs, "n2"), folder)
            for address in (node.url, node.grpc_address):
                await asyncio.to_thread(connect, address)
            assert ("certificate_refused", "warning") in await problems(node)
            with pytest.raises(UsageError, match="certificate of a CA"):
                await node.revoke_certificate(certificates.inspect(certs / "ca.crt").serial.upper())

    asyncio.run(story())


@pytest.mark.long
@pytest.mark.parametrize(("days_left", "severity"), [(10, "warning"), (-1, "error")])
def test_an_expiring_certificate_of_the_api_is_reported_until_it_is_renewed(
    certs, tmp_path, days_left, severity
):
    """The node starts even if it has expired."""
    folder = shutil.copytree(issue(certs, days_left=days_left), tmp_path / "tls")

    async def story():
        async with node_of(https_cert=folder / "node.crt", https_key=folder / "node.key") as node:
            assert ("api_certificate_expires", severity) in await problems(node)
            deploy(issue(certs), folder)
            assert "api_certificate_expires" not in dict(await problems(node))

    asyncio.run(story())


def test_a_certificate_that_is_issued_again_keeps_its_hosts(certs, capsys):
    """Unless others are given. The advice for an expired one names them too."""
    folder, again = (
        issue(certs, days_left=-1),
        ["certs", "issue", "n1", "--dir", str(certs), "--force"],
    )
    with pytest.raises(
        UsageError, match=r"certs issue n1 --force --host n1\.internal,10\.0\.0\.1`"
    ):
        Tls(TlsFiles.of_folder(folder), NOW)
    assert main(again) == 0
    assert certificates.inspect(folder / "node.crt").hosts == ("n1.internal", "10.0.0.1")
    assert main([*again, "--host", "10.0.0.1"]) == 0
    assert "hosts: 10.0.0.1\nno longer valid for: n1.internal\n" in capsys.readouterr().out


def test_an_expired_ca_needs_a_new_one(certs):
    """It could not issue a certificate."""
    with pytest.raises(UsageError, match=r"ca\.crt expired on .* `raftoral certs init --dir NEW`"):
        Tls(TlsFiles.of_folder(issue(certs)), NOW + certificates.CA_LIFETIME)


def test_the_certificate_of_a_ca_is_not_revoked(certs, tmp_path, capsys):
    """The command sends no request."""
    assert (
        main(["certs", "revoke", str(certs / "ca.crt"), "--node", str(tmp_path / "no-node")]) == 2
    )
    assert "cannot be revoked" in capsys.readouterr().err
