"""Static checks for non-determinism in Python workflows. The checked code is never run or imported."""
