"""A node does not start if it would ignore what its user has set."""

import asyncio
import decimal
import os
import re
import subprocess
import sys

import pytest

from raftoral import BlockingNode, Node, Registry, UsageError, Worker, activity, settings
from raftoral.runtime.config import NodeConfig
from raftoral.runtime.unused_settings import check_variables

ANYWHERE = {"listen": "127.0.0.1:0", "groups": 1}


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "node.toml").write_text('zone = "a"')


@pytest.mark.parametrize(
    ("variable", "value", "options", "text"),
    [
        ("ENCRYPTION", "keys.json", {"data": "d"}, "the variable RAFTORAL_ENCRYPTION"),
        ("ENCRYPTION", "keys.json", {"data": ":memory:", "join": "a:1"}, "RAFTORAL_ENCRYPTION"),
        ("BACKUPS", "b", {"config": NodeConfig(data="d")}, "RAFTORAL_BACKUPS"),
        ("ENCRYPTON", "keys.json", {"data": "d"}, "ENCRYPTON; did you mean RAFTORAL_ENCRYPTION"),
        ("BACKUP", "b", {"data": "d"}, "BACKUP; did you mean RAFTORAL_BACKUPS"),
        ("CONFIG", "node.toml", {"data": "d"}, "`zone` in the file"),
        ("APP", "app.py", {"config": NodeConfig(data="d"), "encryption": "k"}, "`encryption`"),
    ],
)
def test_an_ignored_setting_refuses_the_start(
    monkeypatch, tmp_path, variable, value, options, text
):
    """No folder is made."""
    monkeypatch.setenv(f"RAFTORAL_{variable}", value)
    with pytest.raises(UsageError, match=f"would ignore .*{text}"):
        BlockingNode(**options).start()
    assert not (tmp_path / "d").exists()


@pytest.mark.parametrize(
    "options",
    [
        settings,
        lambda: {"zone": "", "election_timeout": 1},
        lambda: {"config": NodeConfig(zone="b", election_ticks=20)},
    ],
)
def test_a_setting_may_be_applied_or_stated(monkeypatch, options):
    """These are the ways that the error names."""
    monkeypatch.setenv("RAFTORAL_CONFIG", "node.toml")
    monkeypatch.setenv("RAFTORAL_ELECTION_TIMEOUT", "2")
    check_variables(options(), Node(**options()).config)


def test_a_lone_node_in_memory_ignores_the_variables(monkeypatch):
    """So a test runs in the production image."""
    monkeypatch.setenv("RAFTORAL_JOIN", "127.0.0.1:1")
    BlockingNode(data=":memory:", **ANYWHERE).start().stop()


@pytest.mark.parametrize("changes", [{"prec": 9}, {"rounding": decimal.ROUND_HALF_UP}])
def test_another_rounding_refuses_the_start(monkeypatch, changes):
    """The line in the error ends that."""
    (name,) = changes
    monkeypatch.setattr(decimal.DefaultContext, name, getattr(decimal.DefaultContext, name))
    worker = Worker(Registry(activities=[activity("one")(lambda: 1)]), "http://127.0.0.1:1")
    with decimal.localcontext(**changes):
        with pytest.raises(UsageError, match=name):
            asyncio.run(worker.start())
        with pytest.raises(UsageError, match=name) as refusal:
            BlockingNode(data=":memory:", **ANYWHERE).start()
        exec(re.findall("`(.*?)`", str(refusal.value))[-1])
        assert getattr(decimal.DefaultContext, name) == changes[name]
        BlockingNode(data=":memory:", **ANYWHERE).start().stop()


def test_the_advice_keeps_a_default_that_was_changed_late(monkeypatch):
    """Any arithmetic at import creates the caller's context."""
    with decimal.localcontext() as context:
        monkeypatch.setattr(decimal.DefaultContext, "prec", 50)
        with pytest.raises(UsageError, match=r"is 28 in .*, but 50 in") as refusal:
            BlockingNode(data=":memory:", **ANYWHERE).start()
        exec(re.findall("`(.*?)`", str(refusal.value))[-1])
        assert context.prec == decimal.DefaultContext.prec == 50


@pytest.mark.long
def test_the_command_refuses_a_misspelt_variable_too(tmp_path):
    """It reads the others, so it would store plain text."""
    words = [
        "-m",
        "raftoral",
        "start",
        "--data",
        "d",
        "--listen",
        "127.0.0.1:0",
        "--http",
        "127.0.0.1:0",
    ]
    variables = os.environ | {"RAFTORAL_ENCRYPTON": "keys.json"}
    ended = subprocess.run(
        [sys.executable, *words], env=variables, capture_output=True, timeout=100, check=False
    )
    assert (ended.returncode, b"would ignore" in ended.stderr, (tmp_path / "d").exists()) == (
        2,
        True,
        False,
    )
