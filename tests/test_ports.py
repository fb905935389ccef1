"""Test processes that run at once get different ports."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests import ports


@pytest.mark.long
def test_another_process_gets_nothing_that_this_one_has_reserved():
    """Nothing listens on the ports meanwhile, as between the kill of a node and its restart."""
    port, network, hundreds = ports.next_port(), ports.own_network(), ports.free_hundreds(1)
    code = f"from tests.ports import *; print(claim_port({port}), own_network(), *free_hundreds(1))"
    printed = subprocess.check_output([sys.executable, "-c", code], cwd=Path(__file__).parents[1])
    has_port, other_network, *other_hundreds = printed.decode().split()
    assert has_port == "False"
    assert int(other_network) != network
    assert len({*hundreds, *other_hundreds}) == 4
