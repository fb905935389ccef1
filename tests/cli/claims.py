"""A claim in three versions: it holds funds, tells the customer, waits for an approval and pays.

Version 2 fails after the approval. The activity appends to the file `LEDGER`, and `VERSIONS` says how many of the
Python versions a node has.
"""

import os
from pathlib import Path

from raftoral import (
    Compute,
    ReceiveSignal,
    Registry,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
)

RWF = """
error NoFee
activity ledger.add(what: string) -> int timeout 30s idempotent
workflow claim version {version} () -> int {{
  signal approved()
  compute zero = ledger.add("hold")
  compute ledger.add("tell")
  await approved
  require zero {comparison} 0 else NoFee()
  compute ledger.add("pay {{zero}}")
  return {version}
}}
"""


def rwf(version):
    """Return the source of a version."""
    return RWF.format(version=version, comparison=">" if version == 2 else "==")


@activity("ledger.add")
def add(what: str) -> int:
    """Record a call with its run and its idempotency key."""
    attempt = current_attempt()
    with Path(os.environ["LEDGER"]).open("a") as file:
        file.write(f"{attempt.run_id}\t{attempt.idempotency_key}\t{what}\n")
    return 0


def steps(*, is_broken):
    """The steps of each Python version."""
    zero = yield from Compute("hold", add, "hold")
    yield from Compute("tell", add, "tell")
    yield from ReceiveSignal("approved")
    if is_broken:
        raise WorkflowFailed("NoFee")
    yield from Compute("pay", add, f"pay {zero}")


@durable("claim_py")
def first():
    """Work."""
    yield from steps(is_broken=False)
    return 1


@durable("claim_py", version=2, since=2)
def second():
    """Fail."""
    yield from steps(is_broken=True)
    return 2


@durable("claim_py", version=3, since=3)
def third():
    """Work again."""
    yield from steps(is_broken=False)
    return 3


up_to_1, up_to_2, up_to_3 = (
    Registry(workflows=[first, second, third][:count], activities=[add]) for count in (1, 2, 3)
)
registry = globals()[f"up_to_{os.environ.get('VERSIONS', '1')}"]
