"""Checks random restores: `python -m tests.harness.restores --minutes 10 [--seed N]`.

With ``HINTS=lost``, no hint reaches a node.
"""

import logging
import os

from raftoral.transactions import hints
from tests import seeds
from tests.harness.restores.checker import check

logging.disable(logging.ERROR)
if os.environ.get("HINTS") == "lost":
    hints.send = lambda _database: None
seeds.main(check)
