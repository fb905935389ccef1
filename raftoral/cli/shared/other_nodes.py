"""Derives the URLs of a cluster's other nodes from the addresses that they listen at.

A command that was given one node's URL may have to fail over to another. Node 2 reports that its HTTP server listens at
``0.0.0.0:7700``, to which no other machine can connect. But its peers reach it at the host ``10.0.0.2``, so its URL is
``http://10.0.0.2:7700``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.transport.addresses import ip_of, is_loopback, is_url

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.interface.views import NodeView


def other_urls(url: str, views: Sequence[NodeView]) -> list[str]:
    """Return the URLs of the live nodes other than the one at ``url``, which reported ``views``.

    A view's ``http`` is where the node's API listens, and ``address`` where its peers reach it. A wildcard such as
    ``0.0.0.0`` is replaced by the peers' host.
    """
    scheme = "https" if url.startswith("https:") else "http"
    # `this` marks the view of the node that answered.
    own_hosts = [each.address.rpartition(":")[0] for each in views if each.this]
    urls = []
    for view in views:
        # If a node advertises a URL to its peers, only its proxy may be able to reach it.
        if view.this or not view.alive or not view.http or is_url(view.address):
            continue
        host, _, port = view.http.rpartition(":")
        peer_host = view.address.rpartition(":")[0]
        is_local = is_loopback(peer_host) or peer_host in own_hosts
        is_wildcard = (ip := ip_of(host)) is not None and ip.is_unspecified
        # A node on another machine is useless if it listens only on loopback. If it listens on a wildcard and `url` is
        # a Unix socket, it is left out too: a socket's URL does not tell whether that node uses TLS.
        is_usable_from_afar = not (is_loopback(host) or (is_wildcard and url.startswith("unix:")))
        if is_local or is_usable_from_afar:
            urls.append(f"{scheme}://{peer_host if is_wildcard else host}:{port}")
    return urls
