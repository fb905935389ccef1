"""Look again and again, less and less often, but not for ever."""

from datetime import timedelta

from raftoral import Compute, Flow, Sleep, WorkflowFailed, workflow


@workflow("patterns.polling", version=1)
def polling(id: str, patience: timedelta = timedelta(hours=1)) -> Flow[timedelta]:
    pause, waited = timedelta(seconds=5), timedelta(0)
    while waited < patience:
        look = Compute(None, "export.is_ready", id).retry(5, first="1s", longest="10s")
        if (yield from look):
            return waited
        yield from Sleep(pause)
        waited += pause
        pause = min(pause * 2, timedelta(minutes=5))
    raise WorkflowFailed("NotReady", details={"waited": waited})
