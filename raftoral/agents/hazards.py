"""Warns of uses of an agent that are wrong in some programs and right in others."""

from __future__ import annotations

import logging
from functools import cache

log = logging.getLogger("raftoral.agents")


@cache
def warn_of_changed_deps(agent: str) -> None:
    """Warn once per process. The change is harmless if it only fills a cache."""
    log.warning(
        "the deps of agent %r have changed during its run. A retry does not call a finished tool again, so it "
        "lacks what tools changed. Let tools return their findings, and read them from `result.all_messages()`",
        agent,
    )


def warn_of_other_deps(run_id: str, agent: str, tools: list[str]) -> None:
    """Warn of a turn that may repeat a stored one. It may also be another item of a batch."""
    log.warning(
        "run %s: agent %r starts from the beginning, although an earlier attempt has finished tools (%s) for the "
        "same prompt with other deps. If this is the same work, they are repeated under new idempotency keys. Keep "
        "what differs in each attempt, such as a temporary folder or a token, in a context variable instead of deps",
        run_id,
        agent,
        ", ".join(tools),
    )
