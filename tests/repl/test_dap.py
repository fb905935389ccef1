"""`raftoral dap`, driven by the client that debugpy uses for the Debug Adapter Protocol."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest

from raftoral_repl.dap import _Adapter
from raftoral_repl.opening import Cluster, Sources
from raftoral_repl.session import Session

pytestmark = pytest.mark.processes


@pytest.mark.release
def test_an_editor_sets_breakpoints_steps_back_and_reads_variables() -> None:
    """Branches are threads, values can be opened, and a bad request does not end the session."""
    from debugpy.common.messaging import JsonIOStream, JsonMessageChannel, MessageHandlingError

    events: SimpleQueue[Any] = SimpleQueue()
    command = [sys.executable, "-m", "raftoral", "dap"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        handlers = SimpleNamespace(event=events.put, disconnect=lambda: None)
        channel = JsonMessageChannel(JsonIOStream.from_process(process), handlers)
        channel.start()

        def ask(request: str, /, **arguments: Any) -> Any:
            return channel.request(request, arguments)

        def stopped() -> Any:
            while (event := events.get(timeout=20)).event != "stopped":
                pass
            return ask("stackTrace", threadId=event.body["threadId"])["stackFrames"][0]

        def inside(value: Any) -> dict[str, Any]:
            found = ask("variables", variablesReference=value["variablesReference"])
            return {each["name"]: each for each in found["variables"]}

        try:
            assert ask("initialize", adapterID="raftoral")["supportsStepBack"]
            with pytest.raises(MessageHandlingError, match="not a readable history"):
                ask("launch", history="cut.rhx")
            ask("launch", history="checkout.rwf")
            source = {"path": str(Path("checkout.rwf").resolve())}
            wanted = [{"line": 24, "condition": "score > 0.5"}, {"line": 39}]
            found = ask("setBreakpoints", source=source, breakpoints=wanted)["breakpoints"]
            assert [each["verified"] for each in found] == [True, False]
            ask("configurationDone")
            assert stopped()["line"] == 25
            ask("reverseContinue", threadId=3)
            top = stopped()
            assert (top["name"], top["line"], top["source"]["path"]) == (
                "checks/fraud",
                24,
                source["path"],
            )
            variables = inside(ask("scopes", frameId=top["id"])["scopes"][0])
            assert variables["score"]["value"] == "0.83"
            assert inside(inside(variables["items"])["1"])["price"]["value"] == "120EUR"
            ask("stepBack", threadId=3)
            top = stopped()
            assert ask("evaluate", expression="fee", frameId=top["id"])["result"] == "5EUR"
            names = [each["name"] for each in ask("threads")["threads"]]
            assert names == ["checkout", "checks/fraud", "checks/shipping"]
            assert (
                "fork1"
                in ask("evaluate", expression="edit score result = 0.1", context="repl")["result"]
            )
            assert stopped()["line"] == 23
            ask("disconnect")
            assert process.wait(10) == 0
        finally:
            process.kill()
            channel.wait()


def test_lines_and_paths_are_as_the_editor_has_announced():
    """From 0, and as URIs, in both directions."""
    adapter = _Adapter(Session(Sources(Cluster("http://127.0.0.1:1"), None)))

    def ask(command, **arguments):
        response = adapter.handle({"command": command, "arguments": arguments})[0]
        assert response["success"], response
        return response["body"]

    uri = Path("checkout.rwf").resolve().as_uri()
    ask("initialize", linesStartAt1=False, columnsStartAt1=False, pathFormat="uri")
    ask("launch", history=uri)
    wanted = [{"line": 23, "condition": "score > 0.5"}]
    assert ask("setBreakpoints", source={"path": uri}, breakpoints=wanted)["breakpoints"][0][
        "verified"
    ]
    ask("reverseContinue", threadId=3)
    top = ask("stackTrace", threadId=3)["stackFrames"][0]
    assert (top["line"], top["column"], top["source"]["path"]) == (23, 0, uri)
