"""The helpers of `test_advice.py` that other tests use too."""

from textwrap import indent

from raftoral.lint.check import check_paths
from tests.lint.codes import PRELUDE

NAMES = """
import hashlib, logging, sys
from dataclasses import field
from zoneinfo import ZoneInfo
from pydantic import BaseModel, Field
from raftoral import CallWorkflow, run_version

def new_id():
    return uuid4()

@dataclass
class Sale:
    cents: int
    id: object = field(default_factory=uuid4)

@dataclass
class Refund:
    id: object = field(default_factory=new_id)

class Row(BaseModel):
    id: object = Field(default_factory=uuid4, alias="key")

class NamedRow(BaseModel, populate_by_name=True):
    id: object = Field(default_factory=uuid4, alias="key")

def helper(text):
    yield from Compute("mail", send, text)

names = ["a"]
NAMES = ["a"]
settings = Refund(1)
"""


def flow(body):
    """Return a workflow with a body."""
    return f"@durable\ndef w(text):\n    yield from Now()\n{indent(body, '    ')}"


def lint(path, text=""):
    """Return the diagnostics of a folder, or of a text that is written to a file."""
    if text:
        path.write_text(f"{PRELUDE}{NAMES}\n{text}\n")
    return [each for report in check_paths([path]).reports for each in report.diagnostics]
