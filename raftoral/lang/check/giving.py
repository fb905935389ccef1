"""Collects the `give` statements of a branch, to infer its result type.

``give e`` ends a concurrent branch with the result ``e``, as `return` ends a function.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftoral.lang.source import Span
    from raftoral.lang.types import Type


@dataclass(slots=True)
class GiveTarget:
    """The type and span of each `give` seen so far for one branch or race."""

    kinds: list[tuple[Type, Span]] = field(default_factory=list)
