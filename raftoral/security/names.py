"""The mapping between node names and certificates: ``n1`` is the DNS name ``n1.node.raftoral``.

A certificate must name exactly one node, in full. One with a wildcard, a second node name or no node name
identifies no node. The suffix denotes a role, as in Nomad's ``server.<region>.nomad``. It does not exist in the
DNS, so a host's certificate can never pass for a node's.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from raftoral.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Iterable

SUFFIX: Final = ".node.raftoral"

_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")


def checked_name(name: str) -> str:
    """Return ``name`` if it is valid in a certificate. Otherwise raise `UsageError`."""
    if _NAME.fullmatch(name) is None:
        raise UsageError(
            "the name of a node with a certificate must be 1 to 63 of a-z, 0-9 and - (not at the ends), "
            f"not {name!r:.80}"
        )
    return name


def dns_name(name: str) -> str:
    """Return the DNS name of the node named ``name``."""
    return name + SUFFIX


def is_reserved(host: str) -> bool:
    """Return whether a host name is in the domain reserved for node names."""
    return f".{host.lower().rstrip('.')}".endswith(SUFFIX)


def node_of(dns_names: Iterable[str]) -> str | None:
    """Return the node that a certificate's DNS names identify, or None unless there is exactly one."""
    node_names = {each for each in dns_names if is_reserved(each)}
    if len(node_names) != 1:
        return None
    name = node_names.pop().removesuffix(SUFFIX)
    return name if _NAME.fullmatch(name) else None
