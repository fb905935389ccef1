"""Runs the command line: `python -m raftoral`."""

import sys

from raftoral.cli import main

if __name__ == "__main__":
    sys.exit(main())
