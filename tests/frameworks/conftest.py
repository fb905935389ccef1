import pytest

from tests.frameworks import mariadb as mariadb_server
from tests.frameworks.postgres import running


@pytest.fixture(scope="session")
def postgres():
    """Return a running PostgreSQL server."""
    with running() as server:
        yield server


@pytest.fixture(scope="session")
def mariadb():
    """Return a running MariaDB server."""
    with mariadb_server.running() as server:
        yield server
