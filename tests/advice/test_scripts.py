"""A script that ends at an error, and is started again as the error advises, does its work once."""

import os
import re
import shlex
import subprocess
import sys
from dataclasses import dataclass

import pytest

from raftoral import (
    BlockingNode,
    Client,
    Compute,
    ReceiveSignal,
    Registry,
    RunConflict,
    RunHeld,
    RunParked,
    Unavailable,
    activity,
    durable,
)
from raftoral.client.stopped_folders import how_to_start
from raftoral.client.wire import DEFAULT_URL, parse_address
from tests.advice import stuck
from tests.cli.commands import raftoral

pytestmark = pytest.mark.long

sent = []


@activity("advice.send")
def send(subject: str) -> None:
    """Send a mail."""
    sent.append(subject)


@durable("newsletter")
def with_typo(issue: dict):
    """Park before the mail."""
    yield from Compute("send", send, issue["subjet"])
    return "sent"


@durable("newsletter")
def fixed(issue: dict):
    """Send the mail."""
    yield from Compute("send", send, issue["subject"])
    return "sent"


@pytest.fixture
def script(tmp_path):
    """Starts the node of a script on one folder."""
    sent.clear()
    options = {"data": tmp_path / "data", "listen": "127.0.0.1:0", "groups": 1}
    return lambda *code, **more: BlockingNode(Registry.of(*code), **options, **more)


def advised_id(error):
    """Return the id that an error says to pass."""
    return re.search(r'`id="(.*?)"`', str(error.value))[1]


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_fixed_script_gets_the_result_of_its_first_run(script, is_encrypted, tmp_path):
    """Its call is refused although that run has ended by then. Another input, and a repeated call, are not."""
    issue, options = {"subject": "News"}, {}
    if is_encrypted:
        options["encryption"] = str(tmp_path / "keys")
        assert raftoral("keys", "create", options["encryption"]).returncode == 0
    with script(with_typo, **options) as node, pytest.raises(RunParked, match="subjet") as parked:
        node.run(with_typo, issue)
    with script(with_typo, **options) as node, pytest.raises(RunConflict):
        node.run(with_typo, issue)
    with script(fixed, **options) as node:
        assert node.wait(advised_id(parked), 60).status == "completed"
        assert node.run(fixed, {"subject": "Other"}) == "sent"
        with pytest.raises(RunConflict, match="pass a new `id`") as refused:
            node.run(fixed, issue)
        assert node.run(fixed, issue, id=advised_id(refused)) == "sent"
        assert sent == ["News", "Other"]
        node.run(fixed, issue, id="new")
        node.run(fixed, issue)
        assert sent.count("News") == 3
    with script(fixed, **options) as node:
        assert node.run(fixed, issue) == "sent"


@pytest.mark.warns("repeats its work")
def test_a_client_is_refused_too_and_a_start_only_warns(script, tmp_path):
    """A server may mean to start equal runs without waiting."""
    with script(stuck.signalled) as node:
        node.start(stuck.signalled, id="first")
    with script(stuck.signalled) as node, Client(f"unix:{tmp_path}/data/node.sock") as client:
        node.start(stuck.signalled)
        with pytest.raises(RunConflict, match='`id="first"`'):
            client.run("signalled", timeout=60)


def test_the_call_that_a_held_script_is_given_works_at_its_next_start(script):
    """Its node has stopped by then."""
    with script(stuck.held) as node, pytest.raises(RunHeld) as held:
        node.run(stuck.held, id="script")
    stuck.mended.add("script")
    with script(stuck.held) as node:
        exec(re.search(r"`(node.resolve.*?)`", str(held.value))[1], {"node": node})
        assert node.run(stuck.held, id="script") == 3


KILLED = """
import os
from raftoral import BlockingNode, Registry
from tests.advice import stuck
with BlockingNode(Registry.of(stuck), data={!r}, listen="127.0.0.1:0", groups=1) as node:
    node.start(stuck.signalled)
    os._exit(0)
"""


def test_a_run_that_started_just_before_a_crash_counts(script, tmp_path):
    """It may be only in the log."""
    subprocess.run([sys.executable, "-c", KILLED.format(str(tmp_path / "data"))], check=True)
    with script(stuck) as node, pytest.raises(RunConflict):
        node.run(stuck.signalled, timeout=60)


def test_a_command_beside_a_stopped_folder_says_how_to_start_it(script, tmp_path, monkeypatch):
    """The command then finds the run."""
    with script(stuck.held) as node, pytest.raises(RunHeld):
        node.run(stuck.held, id="stopped")
    monkeypatch.chdir(tmp_path)
    with Client("unix:data/node.sock") as client, pytest.raises(Unavailable) as error:
        client.show("stopped")
    assert how_to_start(parse_address(DEFAULT_URL)) in str(error.value)
    command = re.search("`(raftoral start .*?)`", str(error.value))[1]
    words = shlex.split(command.replace("FILE.py", stuck.__file__))
    ports = {"RAFTORAL_LISTEN": "127.0.0.1:0", "RAFTORAL_HTTP": "127.0.0.1:0"}
    with subprocess.Popen([sys.executable, "-m", *words], env=os.environ | ports) as started:
        try:
            while (shown := raftoral("show", "stopped", "--node", "data")).returncode:
                assert started.poll() is None
        finally:
            started.terminate()
    assert "raftoral resolve stopped price" in shown.stdout


@dataclass
class Charge:
    """Has the fields of `Refund`."""

    cents: int


@dataclass
class Refund:
    """Has the fields of `Charge`."""

    cents: int


@durable
def booking(entry: Charge | Refund):
    """Stay live for a charge."""
    if isinstance(entry, Charge):
        yield from ReceiveSignal("go", unattended=True)
    return type(entry).__name__


def test_an_input_of_another_class_is_other_work(script, caplog):
    with script(booking) as node:
        node.start(booking, Charge(500))
    with script(booking) as node:
        assert node.run(booking, Refund(500)) == "Refund"
        assert "differs only in a class" in caplog.text
        with pytest.raises(RunConflict):
            node.run(booking, Charge(500))
