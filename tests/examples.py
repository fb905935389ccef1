"""The examples as release 0.7.0 had them: fixed texts, for tests that pin lines, versions or hashes."""

from pathlib import Path

FIXED_EXAMPLES = Path(__file__).parent / "golden" / "examples"
