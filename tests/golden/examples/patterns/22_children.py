"""Other workflows as children: waited for, left alone, or ended with their parent."""

from raftoral import CallWorkflow, Flow, StartWorkflow, WorkflowFailed, workflow


@workflow("patterns.children", version=1)
def children(month: str) -> Flow[list[str]]:
    campaign = yield from StartWorkflow("campaign", "mail.campaign", "customers").at(3)
    watcher = yield from StartWorkflow("watcher", "watch.prices").on_close("cancel")
    try:
        report = yield from CallWorkflow("report", "reports.build", month=month)
    except WorkflowFailed as failure:
        if failure.name != "NoData":
            raise
        report = "no report"
    return [report, campaign, watcher]
