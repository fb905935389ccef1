"""Where the settings of a node come from, and what is said about those that cannot be read."""

from __future__ import annotations

import re
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from raftoral import BlockingNode, Node, settings
from raftoral.errors import UsageError
from raftoral.runtime.config import NodeConfig
from raftoral.runtime.settings import (
    ADDRESS,
    COUNT,
    FLAG,
    HTTP_ADDRESS,
    PEER_ADDRESS,
    SECONDS,
    SETTINGS,
    SPAN,
    TEXTS,
    Setting,
    arguments,
    find,
    format_value,
)

GUIDE = Path(__file__).parents[2] / "deploy" / "README.md"

VALUES: dict[Any, tuple[Any, ...]] = {
    # Each kind: what an argument, a variable and a file say, and what that means.
    ADDRESS: ("h:1", "h:2", '"h:3"', "h:1", "h:2", "h:3"),
    HTTP_ADDRESS: ("h:1", "unix:/s", '"h:3"', "h:1", "unix:/s", "h:3"),
    PEER_ADDRESS: ("h:1", "https://h/n", '"grpc://h"', "h:1", "https://h/n", "grpc://h"),
    TEXTS: (
        ["a:1,b:2", "c:3"],
        "a:1, b:2",
        '["a:1"]',
        ["a:1", "b:2", "c:3"],
        ["a:1", "b:2"],
        ["a:1"],
    ),
    FLAG: (False, "true", "false", False, True, False),
    COUNT: ("3", "4", "5", 3, 4, 5),
    SECONDS: ("0.5", "4", "5", 0.5, 4.0, 5.0),
    SPAN: ("1d", "2d", '"3d"', "1d", "2d", "3d"),
}
TEXT = ("a", "b", '"c"', "a", "b", "c")
ENGINE = ("sqlite", "rocksdb", '"sqlite"', "sqlite", "rocksdb", "sqlite")


@pytest.mark.sampled
@pytest.mark.parametrize("setting", SETTINGS, ids=[each.name for each in SETTINGS])
def test_an_argument_goes_before_the_environment_and_that_before_the_file(
    setting: Setting, tmp_path: Path
) -> None:
    """Each setting can stand in all three places; the value says where it is from."""
    kind = TEXTS if setting.kind.read is TEXTS.read else setting.kind
    argument, variable, line, *meant = VALUES.get(
        kind, ENGINE if setting.name == "storage" else TEXT
    )
    file = tmp_path / "raftoral.toml"
    file.write_text(f"{setting.name} = {line}\n")
    given = {"config": str(file), setting.name: argument}
    environment = {setting.variable: variable, "RAFTORAL_SERVICE_HOST": "10.0.0.1"}
    sources = ["argument", f"environment, {setting.variable}", str(file), "default"]
    for value, source in zip([*meant, setting.default], sources, strict=True):
        (found,) = [each for each in find(given, environment) if each.setting is setting]
        assert (found.value, found.source) == (value, source)
        if source == "argument":
            del given[setting.name]
        elif source.startswith("environment"):
            environment[setting.variable] = ""
        else:
            given.clear()


def test_the_defaults_are_those_of_a_node() -> None:
    """What `raftoral config` shows is what a node without settings has."""
    assert Node(**arguments(find({}, {}))).config == Node(http="127.0.0.1:7480").config
    assert Node().config == NodeConfig()


@pytest.mark.parametrize(
    ("variable", "text", "said"),
    [
        (
            "STOP_GRACE",
            "soon",
            "RAFTORAL_STOP_GRACE must be a number of seconds, 0 or more, not 'soon'",
        ),
        ("EXPECT", "0", "RAFTORAL_EXPECT must be a whole number, 1 or more, not '0'"),
        ("INSECURE", "maybe", "RAFTORAL_INSECURE must be true or false, not 'maybe'"),
        ("LISTEN", "here", "RAFTORAL_LISTEN must be HOST:PORT, such as 127.0.0.1:7400, not 'here'"),
        (
            "RETENTION",
            "7 years",
            "RAFTORAL_RETENTION must be a duration such as 12h or 7d, not '7 years'",
        ),
        ("CONFIG", "/no/such", "cannot read the settings in /no/such: No such file or directory"),
        ("KEY", "node.key", "--ca, --cert and --key must be given together"),
    ],
)
def test_a_value_that_cannot_be_used_is_named(variable: str, text: str, said: str) -> None:
    """The error says where it stands, and what should be there."""
    with pytest.raises(UsageError, match=f"^{re.escape(said)}$"):
        arguments(find({}, {f"RAFTORAL_{variable}": text}))


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("stopgrace = 3", "has an unknown setting 'stopgrace'; did you mean stop_grace?"),
        (
            "stop_grace = '3 s'",
            "stop_grace in FILE must be a number of seconds, 0 or more, not '3 s'",
        ),
        ("listen = 7400", "listen in FILE must be HOST:PORT, such as 127.0.0.1:7400, not 7400"),
        ("expect = true", "expect in FILE must be a whole number, 1 or more, not True"),
        ("listen", "is not a TOML file: "),
    ],
)
def test_a_mistake_in_the_file_is_named(text: str, said: str, tmp_path: Path) -> None:
    """A misspelt key is no silent default."""
    file = tmp_path / "raftoral.toml"
    file.write_text(text)
    with pytest.raises(UsageError) as refused:
        find({"config": file}, {})
    assert said.replace("FILE", str(file)) in str(refused.value)


def test_an_application_has_the_same_settings(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """`Node(registry, **settings())`; what the application gives goes first."""
    file = tmp_path / "raftoral.toml"
    file.write_text('app = "app.py:registry"\nzone = "file"\nstop_grace = 3\nname = "file"\n')
    monkeypatch.setenv("RAFTORAL_CONFIG", str(file))
    monkeypatch.setenv("RAFTORAL_ZONE", "environment")
    for node in (Node(**settings(name="n1")), BlockingNode(**settings(name="n1")).node):
        config = node.config
        assert (config.name, config.zone, config.http) == ("n1", "environment", "")
        assert config.stop_grace == timedelta(seconds=3)


def test_the_guide_has_the_table_of_settings(rewrite: bool) -> None:
    """`deploy/README.md` is written from the table of the code; `--rewrite` does it."""
    rows = [
        f"| `{each.name}` | {'' if not each.default else f'`{format_value(each.default)}`'} | {each.help} |"
        for each in SETTINGS
    ]
    table = "\n".join(["| setting | default | |", "| --- | --- | --- |", *rows, ""])
    text = GUIDE.read_text()
    if rewrite:
        text = re.sub(r"\| setting \|.*?\n(?=\n|$)", lambda _: table, text, flags=re.DOTALL)
        GUIDE.write_text(text)
    assert table in text


def test_the_election_timeout_reaches_the_configuration_or_is_refused() -> None:
    """From the environment, as from an argument."""
    found = find({}, {"RAFTORAL_ELECTION_TIMEOUT": "1.5"})
    assert Node(**arguments(found)).config.election_timeout_s == 1.5
    for wrong in (0.1, 1_000, "1m", True, float("nan")):
        with pytest.raises(UsageError, match=r"from 0\.5 to 5 seconds|a number of seconds"):
            Node(election_timeout=wrong)
