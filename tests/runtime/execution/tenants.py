"""An activity that leaves its context changed. An activity process imports this module, so it imports little."""

import decimal
import os
from contextvars import ContextVar

from raftoral import activity

tenant = ContextVar("tenant")
tenant.set("of the import")
decimal.getcontext()


@activity("serve_tenant", process=True, task=True)
def serve(name: str) -> list:
    """Return the process, and the context in which the attempt has started."""
    found = [os.getpid(), tenant.get(), decimal.getcontext().prec]
    tenant.set(name)
    decimal.getcontext().prec = 3
    return found
