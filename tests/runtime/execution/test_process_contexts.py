"""The attempts of one activity process share no context."""

import pytest

from raftoral import BlockingNode, Registry
from tests.runtime.execution.tenants import serve


@pytest.mark.long
@pytest.mark.processes
def test_an_attempt_has_the_variables_of_the_import_and_not_of_the_previous_attempt():
    """That includes the `decimal` context, which is changed in place, and an import inside the first attempt."""
    with BlockingNode(Registry.of(serve), groups=1, activity_processes=1) as node:
        first, second = node.run(serve.task, "north"), node.run(serve.task, "south")
    assert first == second == [first[0], "of the import", 28, "EUR", "ROUND_HALF_UP", True]
