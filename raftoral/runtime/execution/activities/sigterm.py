"""Recognizes the failures that a stop may have caused, since service managers signal all processes of a service."""

from __future__ import annotations

from signal import SIGTERM
from subprocess import CalledProcessError
from typing import Final

from raftoral.replay.errors.tracebacks import causes_of

PROGRAM_TERMINATED_S: Final = 1.0
"""How long such a failure is held back. It is short, because activities also end their own programs.

For that reason a step with ``at_most_once`` keeps its failure: no further attempt could give it again.
"""


def is_terminated_program(error: BaseException | None) -> bool:
    """Return whether an error, or a cause of it, says that ``SIGTERM`` has ended a program or its shell's child."""
    return error is not None and any(
        isinstance(each, CalledProcessError)
        and getattr(each, "returncode", None) in (-SIGTERM, 128 + SIGTERM)
        for each in causes_of(error)
    )
