"""Warns of filters that probably select other runs than their caller means.

A script cancels the runs with ``parent == "$ORDER"``, and the variable is empty. That filter is valid, and selects
every top-level run. A misspelt workflow is valid too, and selects none.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.advice.wording import did_you_mean
from raftoral.registry import catalog
from raftoral.runtime.visibility.listing import parse_where

if TYPE_CHECKING:
    from raftoral.runtime.base.routing import Routing


async def filter_warnings(routing: Routing, where: str, workflow: str | None = None) -> list[str]:
    """Return the warnings for the filter ``where``, and for the argument ``workflow`` that a list may have too."""
    # Pairs such as ("parent", ""), one for each field and value that the filter compares with == or `in`.
    compared = (await parse_where(where)).equalities if where else []
    warnings = []
    for field, value in [*compared, *([("workflow", workflow)] if workflow else [])]:
        if (field, value) == ("parent", ""):
            warnings.append(
                'in this filter, "" is the parent of every top-level run; check for an empty variable, '
                "or compare `parent` with `none` if you mean those runs"
            )
        elif (field, value) == ("id", ""):
            warnings.append(
                'this filter compares `id` with "", which no run has; check for an empty variable'
            )
        # `catalog.names` lists the deployed workflows, from this node's replica of the cluster's metadata.
        elif field == "workflow" and value not in (names := catalog.names(routing.topology)):
            advice = did_you_mean(value, names)
            warnings.append(
                f"this filter names the workflow {value!r:.60}, which is not deployed{advice}"
            )
    return warnings
