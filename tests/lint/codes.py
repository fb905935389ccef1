"""The helpers of `test_codes.py` that other tests use too."""

from __future__ import annotations

from raftoral.lint.codes import explanations

PRELUDE = """\
import asyncio
import os
import random
import time
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import uuid4

import requests
from raftoral import Race
from raftoral import (
    Checkpoint, Compute, Flow, ForEach, Log, Now, Parallel, Random, ReceiveSignal, Sleep, Uuid,
    TIMED_OUT, ContinueAsNew, Update, WorkflowFailed, activity, durable, scope,
)

@dataclass(frozen=True)
class Order:
    id: str
    total: Decimal
    tags: frozenset[str]
    weight: float

@activity("payments.charge")
def charge(order_id: str, total: Decimal) -> str: ...

@activity("mail.send")
def send(text: str) -> str: ...

@activity("shop.fetch")
def fetch(url: str) -> str: ...

@activity("clock.offset")
def offset() -> int: ...

"""
"""What the examples use and the pages do not show."""

PAGES = [page for page in explanations().values() if page.severity != "run"]
