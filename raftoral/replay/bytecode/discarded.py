"""Tells whether the result of a call is thrown away, as in a line that only says ``Schedule("nightly", ...)``.

`Registry.of`, which collects an application's workflows and schedules, finds only the schedules that a module keeps in
variables. One that is thrown away would silently never fire. So the constructor of `Schedule` calls
`is_bare_statement`, and raises an error instead.
"""

from __future__ import annotations

import dis
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from types import FrameType


def is_bare_statement(frame: FrameType) -> bool:
    """Return whether the call that a frame is making is a statement of its own, at the top level of a module."""
    if frame.f_code.co_name != "<module>":
        return False
    # `f_lasti` is the call that is being made. If its result is unused, the next instruction pops it.
    later = (each for each in dis.get_instructions(frame.f_code) if each.offset > frame.f_lasti)
    return getattr(next(later, None), "opname", "") == "POP_TOP"
