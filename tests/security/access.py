"""The helpers of `test_access.py` that other tests use too."""

from __future__ import annotations

from typing import Any

from raftoral.api import proto


def call(channel: Any, token: str, method: str, /, **fields: Any) -> list[Any]:
    """Return the answers of a method."""
    asked, answer = proto.message_classes(method)
    stub = channel.unary_stream(
        f"/{proto.SERVICE}/{method}", asked.SerializeToString, answer.FromString
    )
    return [
        *stub(
            asked(**fields),
            metadata=[("authorization", f"Bearer {token}")] * bool(token),
            timeout=20,
        )
    ]
