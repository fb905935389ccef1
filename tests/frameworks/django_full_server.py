"""A Django project whose server refuses connections beside its pool; `test_connection_states.py` runs it."""

import os

import django
import psycopg
from django.conf import settings
from django.core.management import call_command
from django.db import connection

import raftoral.django as app
from raftoral import BlockingNode, Compute, Flow, Registry, activity, current_attempt, durable

PORT, NAME = os.environ["SHOP_PORT"], os.environ["SHOP_NAME"]
DATABASE = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "USER": "test"}
DATABASE |= {"PORT": PORT, "NAME": NAME, "OPTIONS": {"pool": {"min_size": 2, "max_size": 2}}}
settings.configure(INSTALLED_APPS=["raftoral.django"], DATABASES={"default": DATABASE})
django.setup()


@activity("post")
@app.transactional
def post() -> str:
    """Give the first attempt an unknown outcome."""
    if (attempt := current_attempt().attempt) == 1:
        raise TimeoutError
    return f"done after {attempt}"


@durable("transfer")
def transfer() -> Flow[str]:
    """Allow two attempts."""
    return (yield from Compute("post", post).retry(2, first="10ms"))


if __name__ == "__main__":
    call_command("migrate", verbosity=0)
    connection.close()
    connection.pool.wait()
    with psycopg.connect(f"postgresql://test@127.0.0.1:{PORT}/postgres", autocommit=True) as admin:
        admin.execute(f"alter database {NAME} allow_connections false")
    registry = Registry(workflows=[transfer], activities=[post])
    with BlockingNode(registry, data=":memory:", listen="127.0.0.1:0", groups=1) as node:
        print(node.run(transfer))
    connection.close_pool()
