import pytest

from tests.frameworks.postgres import running


@pytest.fixture(scope="session")
def postgres():
    """Return a running PostgreSQL server."""
    with running() as server:
        yield server
