"""The examples as release 0.7.0 had them: fixed texts of edition 1, for tests that pin lines, versions or hashes."""

from pathlib import Path

FIXED_EXAMPLES = Path(__file__).parent / "golden" / "examples"
