"""A node keeps its runs in a folder, unless its user has asked for memory."""

from pathlib import Path

import pytest

from raftoral import BlockingNode, UsageError, settings
from raftoral.cli import main
from raftoral.runtime.config import NodeConfig

ANYWHERE = {"listen": "127.0.0.1:0", "groups": 1}


@pytest.mark.parametrize(
    "options",
    [
        ANYWHERE,
        {**ANYWHERE, "dev": True},
        {**ANYWHERE, "join": "127.0.0.1:1", "expect": 1},
        {"config": NodeConfig(**ANYWHERE)},
    ],
)
def test_a_node_that_could_found_a_cluster_needs_data(options):
    """The error names both ways on."""
    with pytest.raises(UsageError, match=r'data="\./data".*":memory:"'):
        BlockingNode(**options).start()


def test_the_command_needs_data_too(capsys):
    """Its exit code says that the settings are invalid."""
    assert main(["start", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]) == 2
    assert "--data" in capsys.readouterr().err


@pytest.mark.parametrize(
    "options",
    [
        lambda: {"data": Path(":memory:"), **ANYWHERE},
        lambda: settings(**ANYWHERE),
        lambda: {"config": NodeConfig(data=":memory:", **ANYWHERE)},
    ],
)
def test_memory_is_no_folder(options, tmp_path, monkeypatch):
    """A node that only joins needs no word."""
    monkeypatch.chdir(tmp_path)
    with monkeypatch.context() as patch:
        patch.setenv("RAFTORAL_DATA", ":memory:")
        chosen = options()
    with BlockingNode(**chosen) as first:
        address = first.status().nodes[0].address
        with BlockingNode(listen="127.0.0.1:0", join=address) as second:
            assert [first.status().data, second.status().data] == ["", ""]
    assert not [*tmp_path.iterdir()]
