"""The drill of replaced disks, at a small size."""

import pytest

from tests.harness.chaos.replace import replace_all
from tests.runtime.cluster.releases import LAST

pytestmark = [pytest.mark.long, pytest.mark.processes]


@pytest.mark.release
def test_nodes_of_the_last_release_are_replaced_one_by_one_with_empty_disks(tmp_path):
    """No group loses its majority, and the ledger is exact."""
    replace_all(tmp_path, 2, LAST)
