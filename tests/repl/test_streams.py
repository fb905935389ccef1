"""The debugger prints what a real call emits."""

from pathlib import Path

import pytest

from tests.repl.workbench import opened, typed

APP = """
from raftoral import Compute, Flow, activity, emit, remember, durable

def think() -> None:
    emit("hm")

@activity("talk")
def talk(fails: bool) -> str:
    remember("think", think)
    for item in ("Hel", "lo" + chr(27), {"tokens": 2}):
        emit(item)
    if fails:
        raise ValueError("cut")
    return "Hello"

@durable
def chat(fails: bool) -> Flow[str]:
    return (yield from Compute("answer", talk, fails))
"""


@pytest.mark.long
def test_real_prints_the_items_of_a_call_that_succeeds_or_fails():
    """Consecutive strings are joined, and control characters are escaped."""
    Path("chat_app.py").write_text(APP)
    for fails in ("False", "True"):
        output = typed(opened("chat_app.py", f"new chat({fails})", "real answer"), "yes")
        assert [line for line in output.splitlines() if " emitted " in line] == [
            "answer/think emitted 'hm'",
            r"answer emitted 'Hello\x1b'",
            "answer emitted {'tokens': 2}",
        ]
        assert ("ValueError: cut" in output) == (fails == "True")
