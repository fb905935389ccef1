"""Checks random restores: `python -m tests.harness.restores --minutes 10 [--seed N]`."""

import logging

from tests import seeds
from tests.harness.restores.checker import check

logging.disable(logging.ERROR)
seeds.main(check)
