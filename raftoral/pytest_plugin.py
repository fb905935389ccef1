"""A pytest plugin that saves the last histories of a failed test and reports the commands that open them.

pytest loads it in every project that has Raftoral installed, so it must not import any other Raftoral module.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from collections.abc import Generator


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the debugger commands to the report of a failed test."""
    report = yield
    if (failed := sys.modules.get("raftoral.testing.failed")) is not None:
        if report.failed and failed.RECENT_RUNS:
            commands = [failed.save_history(item.name, *each) for each in failed.RECENT_RUNS]
            report.sections.append(("step through it", "\n".join(dict.fromkeys(commands))))
        if report.when == "teardown":
            failed.RECENT_RUNS.clear()
    return report
