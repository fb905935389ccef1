"""The helpers of `test_retry_versions.py` that other tests use too."""

import asyncio

from raftoral import (
    WorkflowFailed,
    activity,
    current_attempt,
)

LEDGER: list[tuple[str, str]] = []


@activity("note", raises="Broken")
async def note(what: str) -> int:
    """Record a call with its idempotency key. Calls of ``broken`` fail."""
    if what == "broken":
        raise WorkflowFailed("Broken")
    LEDGER.append((what, current_attempt().idempotency_key))
    if what == "slow release":
        await asyncio.sleep(3)
    return 0


def source(version, body, head=""):
    """Return a version of the workflow ``claim``."""
    step = "activity note(what: string) -> int raises Broken timeout 5s idempotent"
    declarations = f"{step}\nerror Broken\nerror Refused\n"
    head = f"raises DivisionByZero {head}"
    signal = "signal approved()" * ("approved" in body)
    return f"{declarations}workflow claim version {version} () -> int {head} {{\n{signal}\n{body}\n}}\n"
