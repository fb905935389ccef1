"""The stored form of a run's labels: one line ``name=value`` for each, sorted by name.

A caller attaches labels to a run to find it later. ``{"tenant": "acme", "plan": "pro"}`` is stored as the two lines
``plan=pro`` and ``tenant=acme``.

It is one string, so that records and commands carry labels without decoding them. Callers' labels are validated in
`raftoral.interface.operations.arguments`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

DJANGO_TASK: Final = "django.task"
"""The workflow of all tasks of Django's Tasks API. The label ``task`` names a run's function."""


def encode_labels(labels: Mapping[str, str]) -> str:
    """Return the stored form of validated labels. It is empty if there are none."""
    return "\n".join(f"{name}={labels[name]}" for name in sorted(labels)) if labels else ""


def decode_labels(stored: str) -> dict[str, str]:
    """Reverse `encode_labels`. It accepts any string, since the replicated state machine must not raise."""
    if not stored:
        return {}
    lines = (line.partition("=") for line in stored.split("\n"))
    return {name: value for name, _, value in lines}
