"""`python -m raftoral_repl`: a deprecated alias of `raftoral repl`."""

import runpy
import sys

if __name__ == "__main__":
    print(
        "raftoral: warning: `python -m raftoral_repl` is deprecated; use `raftoral repl`",
        file=sys.stderr,
    )
    sys.argv.insert(1, "repl")
    runpy.run_module("raftoral", run_name="__main__")
