"""The helpers of `test_long_history.py` that other tests use too."""

from raftoral.lang.compile import compile_source
from raftoral.lang.source import Source


def compiled(body, head=""):
    """Compile a workflow with this body."""
    text = f"{head}\nworkflow w version 1 (done: int = 0) -> int {{\n{body}\n}}\n"
    return compile_source(Source("w.rwf", text))
