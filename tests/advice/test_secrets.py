"""The advice about certificates and keys reaches its goal, also in a folder whose name needs quotes."""

import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from raftoral import RaftoralError
from raftoral.security import certificates, keys
from tests.advice import stuck
from tests.advice.following import cli, follow, follow_in_process, refusal, stopping
from tests.waiting import until

pytestmark = pytest.mark.release


def test_missing_certificates_are_created(start):
    """The node then starts with them."""
    refused = refusal(start, tls="certs/n1")
    follow(refused, "security/tls.py: certs init")
    follow(refused, "security/tls.py: certs issue NAME", NAME="n1")
    assert start(tls="certs/n1").nodes()[0].name == "n1"


def test_a_missing_or_foreign_authority_is_created(folder):
    """`certs issue` then works."""
    refused = cli("certs issue n1 --dir 'my ca'", 2)
    created = follow(refused, "security/certificates.py: certs init --dir VALUE")
    follow(
        created,
        "cli/cluster/certs.py: certs issue NAME --host HOST --dir VALUE",
        NAME="n1",
        HOST="n1.example",
    )
    assert certificates.inspect("my ca/n1/node.crt").hosts == ("n1.example",)
    cli("certs deployer")
    shutil.copy("certs/deploy.key", "my ca/ca.key")
    refused = cli("certs issue n2 --dir 'my ca'", 2)
    follow(refused, "security/certificates.py: certs init --dir NEW", NEW="new")
    cli("certs issue n2 --dir new")


def test_an_expired_certificate_is_replaced(start):
    """It keeps its hosts."""
    then = datetime.now(UTC) - timedelta(days=400)
    certificates.create_authority(Path("certs"), "shop", then)
    certificates.issue(Path("certs"), "n1", ["n1.example"], then)
    follow(refusal(start, tls="certs/n1"), "security/tls.py: certs issue VALUE --forceVALUE")
    start(tls="certs/n1")
    assert certificates.inspect("certs/n1/node.crt").hosts == ("n1.example",)


def test_a_certificate_is_replaced_before_it_expires(start):
    """`doctor` warns of it."""
    then = datetime.now(UTC) - timedelta(days=360)
    certificates.create_authority(Path("certs"), "shop", then)
    certificates.issue(Path("certs"), "n1", [], then)
    start(tls="certs/n1")
    follow(cli("doctor", None), "runtime/monitoring/health.py: certs issue VALUE --force")
    assert certificates.inspect("certs/n1/node.crt").until > then + timedelta(days=700)


def test_an_expired_authority_is_replaced(start):
    """The old folder stays as it is."""
    then = datetime.now(UTC) - timedelta(days=4_000)
    certificates.create_authority(Path("certs"), "shop", then)
    certificates.issue(Path("certs"), "n1", [], then)
    follow(refusal(start, tls="certs/n1"), "security/tls.py: certs init --dir NEW", NEW="new")
    cli("certs issue n1 --dir new")
    assert start(tls="new/n1").nodes()[0].name == "n1"


def test_a_node_gets_the_certificate_of_its_name(start):
    """It was started without one before."""
    with stopping(start(name="first")):
        cli("certs init")
        cli("certs issue other")
    refused = refusal(start, tls="certs/other")
    follow(refused, "runtime/engine.py: certs issue VALUE --host VALUE")
    assert start(tls="certs/first").nodes()[0].name == "first"


def test_a_rotated_key_reaches_other_files(start):
    """A node that lacks it then reads the values again."""
    cli("keys create 'my keys'")
    shutil.copy("my keys", "old keys")
    shutil.copy("my keys", "other keys")
    rotated = cli("keys rotate 'my keys'")
    follow(
        rotated,
        "cli/cluster/keys.py: keys merge ITS_FILE COPY",
        ITS_FILE="other keys",
        COPY="my keys",
    )
    with stopping(start(encryption="other keys")) as node:
        node.start(stuck.signalled, id="r").signal("go", 3)
        node.wait("r", 60)
    node = start(encryption="old keys")
    refused = refusal(node.run, stuck.signalled, id="r", timeout=60)
    follow(refused, "security/keys.py: keys merge VALUE OTHER", OTHER="my keys")
    until(lambda: node.show("r").result == 3)


@pytest.mark.processes
def test_a_node_starts_with_what_was_created(start):
    """Each command prints the option for its file."""
    cli("certs init --dir 'my ca'")
    issued = cli("certs issue n1 --dir 'my ca'")
    with follow_in_process(issued, "cli/cluster/certs.py: start --tls VALUE", "--data a"):
        assert "n1" in cli("nodes --node a")
    Path("w.rwf").write_text("workflow w version 1 () -> int { return 3 }")
    signer = cli("certs deployer --dir 'my ca'")
    with follow_in_process(signer, "cli/cluster/certs.py: start --deploy-key VALUE", "--data b"):
        assert "sign" in cli("deploy w.rwf --node b", 1)
        cli("deploy w.rwf --node b --sign 'my ca/deploy.key'")
    keys = cli("keys create 'my keys'")
    with follow_in_process(keys, "cli/cluster/keys.py: start --encryption VALUE", "--data c"):
        cli("deploy w.rwf --node c")
        cli("run w --id r --wait --node c")
    assert start("c", groups=None).show("r").result == "encrypted"


def test_a_node_on_the_network_is_led_to_certificates(start):
    """The help has the commands that create them."""
    said = follow(cli("config --listen 192.0.2.1:7400", 2), "runtime/config.py: certs", code=None)
    assert all(each in said for each in ("init", "issue"))


def test_a_key_file_gets_the_active_keys(start):
    """An edit has left it with none of them, while its node runs."""
    for each in ("keys", "'other keys'"):
        cli(f"keys create {each}")
    shutil.copy("keys", "their keys")
    node = start(encryption="keys")
    node.start(stuck.signalled, id="old")
    keys._replace(Path("keys"), keys._read(Path("keys"))[0], keys._read(Path("other keys"))[1])

    def starts():
        try:
            return node.start(stuck.signalled) and "started"
        except RaftoralError as error:
            return str(error)

    refused = until(lambda: (said := starts()) != "started" and said)
    follow(refused, "runtime/cluster/keys.py: keys merge VALUE OTHER", OTHER="their keys")
    until(lambda: starts() == "started")
    node.signal("old", "go", 3)
    assert node.wait("old", 60).result == 3
