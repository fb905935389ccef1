"""Somebody outside answers whenever they are done, with nothing but a token."""

from dataclasses import dataclass

from raftoral import Callback, Compute, Flow, WorkflowFailed, workflow


@dataclass(frozen=True)
class Scan:
    clean: bool
    note: str


@workflow("patterns.callback", version=1)
def callback(file: str) -> Flow[str]:
    scanned = yield from Callback("scanned", Scan).timeout("2d").heartbeat("1h")
    order = Compute(None, "scanner.order", file, scanned.token)
    yield from order.retry(5, first="1s", longest="1m")
    try:
        scan = yield from scanned.wait()
    except WorkflowFailed as silence:
        if silence.name not in ("HeartbeatTimeout", "Timeout"):
            raise
        return f"the scanner is silent: {silence.name}"
    return "clean" if scan.clean else scan.note
