"""An application whose nodes repeat a failed backup quickly. A backup stops midway while the file in `HANG` exists."""

import os
import time
from pathlib import Path

from raftoral import BlockingNode, Flow, ReceiveSignal, Registry, durable, settings
from raftoral.runtime.backup import regular
from raftoral.runtime.backup.backup_folder import BackupFolder


@durable
def order() -> Flow[str]:
    """Wait for a payment."""
    return (yield from ReceiveSignal("paid", str))


registry = Registry(workflows=[order])


def _hurry():
    regular.RETRY_S, regular.RESPONSE_S, regular.REST_FACTOR = 0.2, 3, 0
    write, hang = BackupFolder.write, Path(os.environ["HANG"])

    def write_slowly(self, part):
        write(self, part)
        while hang.exists():
            hang.with_suffix(".reached").touch()
            time.sleep(0.02)

    BackupFolder.write = write_slowly


if "HANG" in os.environ:  # Only in a process of its own.
    _hurry()


def site():
    """Return a WSGI application whose process has a node."""
    BlockingNode(registry, **settings()).start()
    return lambda _environment, _respond: []
