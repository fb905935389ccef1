"""The helpers of `test_hints.py` that other tests use too."""

import re


def hinted(output):
    """Return the commands that the hints in some output suggest."""
    hints = [line for line in output.splitlines() if line.startswith("  type `")]
    return re.findall(r"`([^`]+)`", "".join(hints))
