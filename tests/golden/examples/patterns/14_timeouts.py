"""A limit for an attempt, for a step with all its attempts, for silence, and for the whole."""

from datetime import timedelta

from raftoral import Compute, Flow, Race, Sleep, WorkflowFailed, workflow


def encoded(name: str) -> Flow[str]:
    file = yield from (
        Compute("file", "video.encode", name)
        .retry(5, first="10s", longest="1m")
        .timeout("1h")
        .deadline("3h")
        .heartbeat("5m")
    )
    address: str = yield from Compute("address", "video.publish", file)
    return address


@workflow("patterns.timeouts", version=1)
def timeouts(name: str, whole: timedelta = timedelta(hours=6)) -> Flow[str]:
    first = yield from Race("video", work=encoded(name), late=Sleep(whole))
    if first.name == "late":
        raise WorkflowFailed("Timeout", f"the whole took longer than {whole}")
    return str(first.value)
