"""A handler for the timeout of a signal never runs, however the duration is written."""

import asyncio
from datetime import timedelta
from decimal import Decimal, InvalidOperation

from raftoral import Compute, ReceiveSignal, WorkflowFailed, durable


class ReviewTimeoutError(Exception): ...


@durable
def dead(days: int, terms):
    try:
        yield from ReceiveSignal("a", str).timeout(timedelta(days=days))
    except TimeoutError:  ### RPY38: the timeout of a signal raises nothing
        return
    try:
        yield from ReceiveSignal("b", str).timeout(terms.patience())
    except asyncio.TimeoutError:  ### RPY38: the timeout of a signal raises nothing
        return
    try:
        yield from ReceiveSignal("c", str).timeout(timedelta(days=days))
    except WorkflowFailed:  ### RPY38: the timeout of a signal raises nothing
        return
    try:
        yield from Compute("d", "review", Decimal(days))
    except ReviewTimeoutError:  ### RPY28: `except ReviewTimeoutError`
        return


@durable
def live(days: int, text: str):
    try:
        if (yield from ReceiveSignal("a", str).timeout(timedelta(days=days))) is None:
            raise TimeoutError
    except TimeoutError:
        return
    try:
        if (yield from ReceiveSignal("b", str).timeout(timedelta(days=days))) is None:
            raise ReviewTimeoutError
    except ReviewTimeoutError:
        return
    try:
        yield from Compute("c", "pay", Decimal(text), timedelta(days=days))
    except (InvalidOperation, OverflowError):
        return
