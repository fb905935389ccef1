"""Recognizes the failures that a stop may have caused, since service managers signal all processes of a service.

An activity runs `ffmpeg` with ``subprocess.run(..., check=True)``, and systemd stops the service. `ffmpeg` may get its
``SIGTERM`` before the node does. The activity then raises `CalledProcessError`, and the step would fail, although the
stop should only have interrupted it.

So `attempts` delays the report of such a failure. If the node starts to stop meanwhile, the attempt counts as
interrupted instead.
"""

from __future__ import annotations

from signal import SIGTERM
from subprocess import CalledProcessError
from typing import Final

from raftoral.replay.errors.tracebacks import causes_of

PROGRAM_TERMINATED_S: Final = 1.0
"""How long such a failure is delayed. That is short, because activities also end their own programs on purpose.

For the same reason, the failure of an ``at_most_once`` step is not delayed. It may be genuine, and no further attempt
could produce it again.
"""


def is_terminated_program(error: BaseException | None) -> bool:
    """Return whether an error, or a cause of it, says that ``SIGTERM`` has ended a program or its shell's child."""
    # Python reports death by a signal as the negative number. A shell exits with 128 plus the number.
    return error is not None and any(
        isinstance(each, CalledProcessError)
        and getattr(each, "returncode", None) in (-SIGTERM, 128 + SIGTERM)
        for each in causes_of(error)
    )
