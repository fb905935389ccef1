"""Checks random restores: `python -m tests.harness.restores --minutes 10 [--seed N]`.

Its SQLite database gets hints, as a database server would, unless ``HINTS=lost`` is set.
"""

import logging
import os

from raftoral.transactions import hints
from tests import seeds
from tests.harness.restores.checker import check

logging.disable(logging.ERROR)
if os.environ.get("HINTS") != "lost":
    hints._is_supported = lambda _database: True
seeds.main(check)
