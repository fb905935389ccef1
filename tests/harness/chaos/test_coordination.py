"""The shipped cart and pool under kills, at a small size."""

import pytest

from tests.harness.chaos.coordination import check

pytestmark = [pytest.mark.long, pytest.mark.processes]


@pytest.mark.release
def test_totals_are_true_and_no_seat_is_shared_or_lost(tmp_path):
    """Twenty additions go to one cart, and four jobs share three seats."""
    check(tmp_path, 4)
