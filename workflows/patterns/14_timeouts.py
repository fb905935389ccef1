"""A limit for an attempt, for a step with all its attempts, for silence, and for several steps.

A step that may lose a race must be `best_effort`: its work may stay. To limit a whole run, with its wait in a
queue, start it with `cancel_after="6h"`.
"""

from datetime import timedelta

from raftoral import Compute, Flow, Race, Sleep, WorkflowFailed, durable


def encoded(name: str) -> Flow[str]:
    file = yield from (
        Compute("file", "video.encode", name)
        .best_effort()
        .retry(5, first="10s", longest="1m")
        .timeout("1h")
        .deadline("3h")
        .heartbeat("5m")
    )
    publish = Compute("address", "video.publish", file).best_effort()
    address: str = yield from publish.retry(5, first="10s", longest="1m")
    return address


@durable("patterns.timeouts", version=2)
def timeouts(name: str, whole: timedelta = timedelta(hours=6)) -> Flow[str]:
    first = yield from Race("video", work=encoded(name), late=Sleep(whole))
    if first.name == "late":
        raise WorkflowFailed("Timeout", f"the whole took longer than {whole}")
    return str(first.value)
