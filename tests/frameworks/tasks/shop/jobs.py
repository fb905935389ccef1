"""Tasks in a module that nothing discovers. A file is their ledger, so that other processes write to it too."""

import os
import sys
import threading

import django
from django.conf import settings
from django.dispatch import receiver

from raftoral.django.models import Message

if django.VERSION >= (6, 0):
    from django.tasks import signals, task
else:
    from django_tasks import signals, task

gate = threading.Event()


def ledger():
    """Return what the tasks have noted."""
    path = settings.SITE / "ledger"
    return path.read_text().splitlines() if path.exists() else []


@task
def note(line):
    """Append to the ledger."""
    with (settings.SITE / "ledger").open("a") as file:
        file.write(f"{line}\n")


@receiver(signals.task_finished)
def note_end(task_result, **_):
    """Show the signal that an activity process sends."""
    if task_result.backend == "isolated" and task_result.status == "FAILED":
        note.call("failed")


@task
def echo(*args, **kwargs):
    """Return the arguments."""
    return [args, kwargs]


@task
async def increment(number):
    """Be a coroutine."""
    return number + 1


@task
async def count_rows():
    """Use the ORM in a coroutine."""
    note.call(await Message.objects.acount())


@task(takes_context=True)
def blocked(context, name):
    """Wait for the gate."""
    note.call(f"{name} {context.attempt}")
    assert gate.wait(60)
    return context.task_result.id


@task
def fail(kind):
    """Fail until the gate is open."""
    note.call(kind)
    if gate.is_set():
        return "mended"
    if kind == "exit":
        sys.exit(3)
    if kind == "die":
        os._exit(3)
    if kind == "object":
        return object()
    if kind == "large":
        return "x" * 8_000_000
    if kind == "group":
        raise ExceptionGroup("several", [KeyError("\udcff")])
    raise ConnectionRefusedError("no lamps")


def undecorated():
    """Be a task only under another name."""


renamed = task(undecorated)
