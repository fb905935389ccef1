"""The context variables of an activity process: a job has those of the process, and none of an earlier job.

One process runs many calls of activities (*jobs*), one after another in its main thread. If a job set a context
variable to its tenant, or lowered the precision of `decimal`, the next job would inherit that. But what the
application's modules have set at import must stay.
"""

from __future__ import annotations

import decimal
from contextvars import copy_context
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

_DECIMAL_STATE: Final = ("prec", "rounding", "Emin", "Emax", "capitals", "clamp", "traps", "flags")


def run_isolated(job: Callable[[], None]) -> None:
    """Run a job in a copy of the current context.

    Code changes the `decimal` context in place, so it is restored afterwards. The job gets no copy of it, since a
    module may hold the result of `getcontext`.
    """
    context = copy_context()
    saved = [(each, each.copy()) for each in context.values() if type(each) is decimal.Context]
    try:
        context.run(job)
    finally:
        for shared, original in saved:
            for name in _DECIMAL_STATE:
                setattr(shared, name, getattr(original, name))
