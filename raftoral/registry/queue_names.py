"""Warns of the queues that a `.rwf` workflow names, and for which nothing sets limits.

A step with ``limit "mial"`` compiles, since a queue's limits are set elsewhere. But a queue without limits grants
nothing, so the step would wait until an operator notices. A `Unit` is a compiled workflow.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.lang.diagnostics import Diagnostic, closest_match
from raftoral.lang.source import Span
from raftoral.lang.verify import queue_names

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from raftoral.lang.ir import Unit

_HELP: Final = "add it to `Registry(queues=...)`, or give it limits with `raftoral queues set`"


def undeclared_queues(
    units: Iterable[Unit], declared: Collection[str], text: str = ""
) -> Iterator[Diagnostic]:
    """Yield a warning for each queue, located in the source ``text`` unless only an import names it."""
    for name in sorted({name for unit in units for name in queue_names(unit)} - {*declared}):
        clause, similar = f'limit "{name}"', closest_match(name, declared)
        start = text.find(clause)
        yield Diagnostic(
            "RWF0705",
            f"the queue `{name}` is not declared, and admits nothing until it has limits",
            Span(start, start + len(clause)) if start >= 0 else Span(0, 1),
            help=(f"did you mean `{similar}`?" if similar else _HELP,),
            severity="warning",
        )
