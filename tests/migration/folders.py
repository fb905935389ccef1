"""The helpers of `test_folders.py` that other tests use too."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path

from tests.archives import extract_all
from tests.migration import app


def unpacked(name, to):
    """Unpack an archive; return what a8fbda7 showed of it."""
    with tarfile.open(Path(__file__).with_name(f"{name}.tar.xz")) as archive:
        extract_all(archive, to)
    return json.loads((to / "shown.json").read_text())


async def has_everything(node, shown):
    """Each run is as it was, and each live one ends like its twin did under a8fbda7."""
    assert (await node.status()).cluster == shown["cluster"]
    for run_id, (status, result, started_at, events) in shown["runs"].items():
        view, history = await node.show(run_id), await node.history(run_id)
        assert (view.status, view.result, view.started_at) == (status, result, started_at), run_id
        assert len(history.times) == events, run_id
        assert history.times == sorted(history.times)
        assert history.times[0] >= started_at
    assert (await node.schedule("yearly")).reason == "later"
    assert await node.update("live-update", "add", 99, id="add") == 5
    await node.start_run("case", ["plain"], id="done-plain", policy="reject", request="done-plain")
    app.keys.clear()
    await node.complete_callback(shown["token"], "fine")
    for how in app.CASES:
        if how != "callback":
            await node.signal("live-child/0/kid" if how == "child" else f"live-{how}", "go")
    for run_id in ("fork", "last"):
        await node.signal(run_id, "go")
    await node.signal("approval", "go", {"by": "ada"})
    twins = {f"live-{how}": f"done-{how}" for how in app.CASES}
    for run_id, twin in (twins | {"fork": "done-exception", "last": "done-plain"}).items():
        view = await node.wait(run_id, 30)
        assert view.result == shown["runs"][twin][1], view
    assert (await node.wait("approval", 30)).result == "order a-1 by ada"
    assert {key for key in app.keys if not key.endswith("/after")} <= {"last/0/before"}
    assert {"live-retried/1/after", "live-restart/1/after", "live-plain/0/after"} <= {*app.keys}
    assert "not_deployed" not in [each.code for each in (await node.status()).warnings]
