"""Bundles, intermediate CAs and short lifetimes are judged by the chain that OpenSSL uses."""

import asyncio
from datetime import timedelta
from itertools import permutations

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from raftoral import Node
from raftoral.errors import UsageError
from raftoral.security.api_certificate import ApiCertificate
from raftoral.security.certificates import write
from raftoral.security.tls import Tls, TlsFiles
from tests.security.authorities import NOW

HOUR = timedelta(hours=1)


class Issued:
    """A certificate with its key. It is valid between two ``hours`` from now; names like ``n1`` are nodes."""

    def __init__(self, name, parent=None, hours=(-10, 10_000), *, key=None, usages=()):
        self.key = key or Ed25519PrivateKey.generate()
        self.name, parent = x509.Name.from_rfc4514_string(f"CN={name}"), parent or self
        since, self.until = (NOW.replace(microsecond=0) + each * HOUR for each in hours)
        extensions = [
            x509.BasicConstraints(not name[-1].isdigit(), None),
            x509.SubjectAlternativeName(
                [*map(x509.DNSName, (f"{name}.node.raftoral", "localhost"))]
            ),
            *([x509.ExtendedKeyUsage(usages)] if usages else []),
        ]
        self.pem = (
            x509.CertificateBuilder(
                parent.name,
                self.name,
                self.key.public_key(),
                x509.random_serial_number(),
                since,
                self.until,
                [x509.Extension(each.oid, False, each) for each in extensions],
            )
            .sign(parent.key, None)
            .public_bytes(Encoding.PEM)
        )


def install(folder, bundle, *chain):
    """Write a node's three files."""
    write(folder / "ca.crt", b"".join(each.pem for each in bundle), 0o644)
    write(folder / "node.crt", b"".join(each.pem for each in chain), 0o644)
    key = chain[0].key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    write(folder / "node.key", key, 0o600)
    return TlsFiles.of_folder(folder)


ROOT = Issued("root")
PAST = (-20, -15)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "other",
    [
        Issued("unused", hours=PAST),
        Issued("unused", hours=(-9, 1)),
        Issued("root", hours=PAST),
        Issued("root", hours=PAST, key=ROOT.key),
    ],
)
def test_only_the_ca_in_use_counts(tmp_path, other):
    """The other may come first, and have the same name or even the same key."""
    for bundle in permutations([other, ROOT]):
        tls = Tls(install(tmp_path, bundle, Issued("n1", ROOT)), NOW)
        assert (tls.authority_until, tls.loaded.distrust) == (ROOT.until, "")


def test_an_expired_ca_is_found_after_a_valid_one(tmp_path):
    """Even if both have one name."""
    expired = Issued("root", hours=PAST)
    with pytest.raises(UsageError, match=r"ca\.crt expired"):
        Tls(install(tmp_path, [ROOT, expired], Issued("n1", expired)), NOW)


def test_an_intermediate_ca_limits_the_chain_unless_it_is_not_needed(tmp_path):
    """An expired cross-signature of a trusted root is not needed."""
    middle = Issued("middle", ROOT, (-10, 50))
    cross = Issued("root", Issued("former"), PAST, key=ROOT.key)
    files = install(tmp_path, [ROOT], Issued("n1", middle), middle, cross)
    tls = Tls(files, NOW)
    assert (tls.authority_until, tls.loaded.distrust) == (middle.until, "")
    with pytest.raises(UsageError, match=r"CA in .*node\.crt expired"):
        Tls(files, NOW + 51 * HOUR)


@pytest.mark.parametrize(
    ("bad", "reason"),
    [
        (Issued("n1", Issued("middle", ROOT)), "local issuer"),
        (Issued("n1", ROOT, usages=[x509.OID_SERVER_AUTH]), "purpose"),
    ],
)
def test_a_certificate_that_peers_refuse_replaces_no_good_one(tmp_path, bad, reason):
    """A node still starts with it, as it may have no peers."""
    tls = Tls(install(tmp_path, [ROOT], Issued("n1", ROOT)), NOW)
    assert reason in Tls(install(tmp_path, [ROOT], bad), NOW).loaded.distrust
    with pytest.raises(UsageError, match=reason):
        tls.renew(NOW)
    assert not tls.loaded.distrust


def test_a_certificate_from_a_clock_that_is_ahead_is_loaded_when_it_is_valid(tmp_path):
    """The files need not change again."""
    old, new, now = Issued("n1", ROOT), Issued("n1", ROOT, (1, 30)), NOW
    files = install(tmp_path, [ROOT], old)
    tls, api = Tls(files, now), ApiCertificate(files, of_node=False, now=lambda: now)
    install(tmp_path, [ROOT], new)
    with pytest.raises(UsageError, match="not valid before"):
        tls.renew(now)
    assert tls.until == api.current().info.until == old.until
    now += HOUR
    tls.renew(now)
    assert tls.until == api.current().info.until == new.until
    assert tls.refusal == api.refusal == ""


@pytest.mark.long
def test_short_lived_certificates_are_reported_only_when_their_renewal_is_overdue(tmp_path):
    """Both nodes report the one with a tenth of its life left, and neither the fresh one nor the CA."""
    middle = Issued("middle", ROOT, (-10, 100))

    def member(name, hours, **options):
        files = install(tmp_path / name, [ROOT], Issued(name, middle, hours), middle)
        return Node(data=":memory:", tls=files, listen="127.0.0.1:0", **options)

    async def expiring(node):
        return [
            (each.code, each.node)
            for each in (await node.status()).warnings
            if "expires" in each.code
        ]

    async def story():
        async with member("n1", (-1, 23), groups=1) as first:
            seed = (await first.nodes())[0].address.replace("127.0.0.1", "localhost")
            async with member("n2", (-18, 2), join=seed) as second, asyncio.timeout(30):
                for node in (first, second):
                    while await expiring(node) != [("certificate_expires", second.id)]:  # noqa: ASYNC110
                        await asyncio.sleep(0.05)

    asyncio.run(story())
