"""Options that a replay does not compare may name settings and the classes of libraries."""

import os
from datetime import timedelta
from smtplib import SMTPServerDisconnected

import httpx
import limits
from django.conf import settings

from raftoral import CallWorkflow, Compute, Queue, ReceiveSignal, RetryPolicy, durable

mails = Queue("mails", concurrency=settings.WORKERS)
PATIENCE = os.environ.get("PATIENCE", "1m")


@durable
def accepted(customer: str):
    yield from Compute("a", "send").retry(4, only=httpx.HTTPStatusError)
    yield from Compute("b", "send").retry(settings.TRIES, never=(SMTPServerDisconnected, KeyError))
    yield from Compute("c", "send").with_policy(RetryPolicy(3, only=(httpx.ReadError,)))
    yield from Compute("d", "send").queue(mails, key=customer).raises(httpx.ReadError)
    yield from Compute("e", "send").timeout(timedelta(seconds=settings.LIMITS.get("send")))
    step = Compute("f", "send")
    yield from step.heartbeat(PATIENCE).deadline(limits.SEND)
    yield from CallWorkflow("g", "child").queue(mails)
    yield from ReceiveSignal("h", str).timeout(settings.WAIT)


@durable
def refused(pool):
    yield from Compute("a", "send", settings.SENDER).timeout("1s")  ### RPY12: `settings.SENDER`
    yield from Compute("b", "send").timeout(os.environ["LIMIT"])  ### RPY12: `os.environ`
    yield from Compute("c", "send").timeout(limits.fetch())  ### RPY14: `limits.fetch`
    yield from Compute("d", "send").timeout(limit := PATIENCE)  ### RPY16: the module variable `PATIENCE`
    yield from ReceiveSignal("e", str).timeout(limit, default=settings.REPLY)  ### RPY12: `settings.REPLY`
    yield from Compute("f", "send").idempotency_key(settings.KEY)  ### RPY12: `settings.KEY`
    return pool.queue(settings.NAME)  ### RPY12: `settings.NAME`
