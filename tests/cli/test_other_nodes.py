"""Commands that turn to another node than the one that they were given."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from raftoral.cli.cluster import nodes
from raftoral.cli.shared.other_nodes import other_urls
from raftoral.errors import NodeRemoved, Unavailable
from raftoral.interface.views import NodeView

THIS = NodeView(1, "a", "a.shop:7400", "0.0.0.0:7480", True, True, "voter", [1])
OTHER = NodeView(2, "b", "b.shop:7400", "0.0.0.0:7480", True, False, "voter", [1])


@pytest.mark.parametrize(
    ("url", "address", "http", "expected"),
    [
        ("http://a:1", "b.shop:7400", "0.0.0.0:80", ["http://b.shop:80"]),
        ("https://a:1", "[fd00::2]:7400", "[::]:80", ["https://[fd00::2]:80"]),
        ("https://a:1", "b.shop:7400", "api.shop:80", ["https://api.shop:80"]),
        ("http://a:1", "b.shop:7400", "127.0.0.1:80", []),
        ("http://a:1", "a.shop:7401", "127.0.0.1:81", ["http://127.0.0.1:81"]),
        ("unix:/data", "127.0.0.1:7401", "0.0.0.0:81", ["http://127.0.0.1:81"]),
        ("unix:/data", "b.shop:7400", "0.0.0.0:80", []),
        ("http://a:1", "b.shop:7400", "", []),
    ],
)
def test_a_listening_address_becomes_a_url_that_leads_to_its_node(url, address, http, expected):
    """A wildcard or a loopback address would lead back to this machine."""
    assert other_urls(url, [THIS, replace(OTHER, address=address, http=http)]) == expected


@pytest.mark.parametrize(
    ("last", "outcome"),
    [
        ([replace(THIS, groups=[])], "has handed over its runs and replicas"),
        (NodeRemoved("removed"), "has left the cluster"),
        (Unavailable("refused"), "no longer responds"),
    ],
)
def test_leaving_succeeds_without_access_to_another_node(monkeypatch, capsys, last, outcome):
    """As in a pod. The command says only what it has seen."""
    monkeypatch.setattr(nodes, "POLL_INTERVAL_S", 0)
    http = Mock(nodes=Mock(side_effect=[[THIS, OTHER], last]))
    nodes._await_removal("unix:/data", http, [THIS, OTHER], THIS, no_wait=False, timeout=None)
    progress, end = capsys.readouterr().out.splitlines()
    assert progress == "node 1 is leaving: it owns 0 runs and is in 1 group"
    assert end.startswith(f"node 1 (a) {outcome}")
