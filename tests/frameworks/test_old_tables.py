"""The MariaDB tables of release 0.5: two forms of a key, and character sets that cannot hold all text."""

from typing import Literal

import pytest
import sqlalchemy as sa

from raftoral import BlockingNode, Flow, Registry, UsageError, durable
from raftoral.replay.activity.context import ActivityContext
from raftoral.replay.transactional import Barred, ListQuery, StepInfo
from raftoral.runtime.execution.activities.results import PlainResults
from raftoral.sqlalchemy import Transactions
from raftoral.transactions import listing, outbox, text
from raftoral.transactions.rows import Row, as_mariadb_uuid, pack_failure
from tests.frameworks import contract, old_tables
from tests.frameworks.backends import Backend
from tests.frameworks.contract import _fresh  # noqa: F401
from tests.frameworks.old_tables import attempt, runs_with_two_keys
from tests.frameworks.urls import new_url
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("frameworks")]

LAX = "&sql_mode=NO_ENGINE_SUBSTITUTION"
FAILURE = (
    PlainResults(StepInfo("1"))
    .seal(pack_failure(["Declined", "", {}], cancelling=False), "")
    .result()
)


@pytest.fixture
def new_backend(request):
    """Return a function that creates a database whose keys are text. It takes options for the URL."""

    def create(options=""):
        backend = Backend(new_url(request, "mariadb") + options, session=False, outbox=True)
        backend.query("alter table raftoral_results modify `key` char(32) not null")
        return backend

    return create


@pytest.mark.parametrize("mode", ["", LAX])
def test_a_row_is_found_under_either_key(new_backend, mode):
    """See `check_keys`."""
    old_tables.check_keys(new_backend(mode))


def test_bars_hold_and_are_lifted_under_either_key(new_backend):
    """Also under both. A bar beside a result does not let the step commit again."""
    backend, runs = new_backend(), runs_with_two_keys()

    def bar(key):
        columns = "`key`, run_id, generation, step, created_at, failure, failed_in"
        backend.query(
            f"insert into raftoral_results ({columns}) values ('{key}', '', 0, '', 0, 0x{FAILURE.hex()}, 0)"
        )

    for forms in ([0], [1], [0, 1]):
        run_id, *keys = next(runs)
        for form in forms:
            bar(keys[form])
        with pytest.raises(Barred):
            attempt(backend.write, run_id)
        assert attempt(backend.write, run_id, generation=1) == f"{run_id} 1"
        bar(keys[0])
        assert attempt(backend.write, run_id, generation=2) == f"{run_id} 1"


def test_the_claim_does_not_start_the_snapshot(new_backend):
    """An activity that waits for a lock and then reads must see what was committed meanwhile."""
    backend = new_backend()

    @backend.sql.transactional
    def read(connection, _item):
        # raftoral: allow RPY38 because it stands for another process
        backend.query("insert into items values ('meanwhile')")
        return connection.execute(sa.text("select count(*) from items")).scalar_one()

    assert [attempt(read, each) for each in (next(runs_with_two_keys())[0], "🍎")] == [1, 2]


def test_a_new_cluster_writes_one_form(new_backend):
    """Also into a column that would take both."""
    backend = new_backend()
    with contract.node_of(backend) as node:
        node.run(contract.several, 30)
    keys = [
        key for (key,) in backend.query("select `key` from raftoral_results where run_id <> ''")
    ]
    assert (len(keys), keys) == (30, [*map(as_mariadb_uuid, keys)])


@pytest.mark.parametrize(("mode", "character_set"), [("", "utf8mb3"), (LAX, "latin1")])
def test_no_text_changes_before_the_migration_or_by_it(new_backend, mode, character_set):
    """See `check_text`."""
    backend = new_backend(mode)

    def signal(run_id, name):
        with backend.plain.begin() as connection:
            backend.sql.signal(connection, run_id, name)

    old_tables.check_text(backend, signal, character_set)


@pytest.mark.parametrize("dialect", ["mysql", "mariadb"])
def test_tables_from_metadata_hold_what_the_connection_does(request, dialect):
    """That is how Alembic creates them."""
    url, metadata = new_url(request, "mariadb").replace("mysql+", f"{dialect}+"), sa.MetaData()
    wide, narrow = (
        sa.create_engine(url + each, poolclass=sa.NullPool) for each in ("", "&charset=utf8mb3")
    )
    sql = Transactions(wide, metadata=metadata, outbox=True)
    metadata.create_all(wide)
    with wide.begin() as connection:
        sql.signal(connection, "🍎", "go")
    with narrow.begin() as connection, pytest.raises(UsageError, match="charset utf8mb4"):
        sql.signal(connection, "🍎", "go")


@pytest.mark.parametrize("run_id", ["a_b", "🍎"])
def test_a_restored_run_finds_escaped_rows(new_backend, run_id):
    """Its own and its children's, before and after the migration."""
    backend = new_backend()
    old_tables.narrow(backend)
    database, info = backend.sql._database(), StepInfo("1")
    rows = [
        Row(database, ActivityContext(each, 0, "шаг", 1, 1), info, ("оплата", ""))
        for each in (run_id, f"{run_id}/0/🍐", f"{run_id}🍐")
    ]
    with database.own_transaction():
        rows[0].claim()
        rows[2].insert_bar(FAILURE, 0)
        assert not rows[0].run_has_bar()
        rows[1].insert_bar(FAILURE, 0)
    for _ in range(2):
        with database.own_transaction():
            assert (rows[0].read().function_name, rows[0].run_has_bar()) == ("оплата", True)
            found = listing.select(database, run_id, ListQuery(0, "", []))
        page = listing.to_page(database, PlainResults(info), run_id, found)
        assert sorted(row[:3] for row in page.rows) == [
            (run_id, 0, "шаг"),
            (f"{run_id}/0/🍐", 0, "шаг"),
        ]
        backend.upgrade()


@durable
def paint(colour: Literal["red"]) -> Flow[None]:
    """Accept one input."""
    yield from ()


def test_no_row_of_a_narrow_table_blocks_another_or_merges_with_it(new_backend, monkeypatch):
    """Release 0.5 has written them without strict mode. The row of a step whose run cannot be named is kept."""
    monkeypatch.setattr(outbox, "BATCH", 2)
    backend = new_backend()
    old_tables.narrow(backend)
    with backend.plain.begin() as connection, monkeypatch.context() as as_released:
        as_released.setattr(text, "unfit", lambda *_: [])
        connection.exec_driver_sql("set sql_mode = ''")
        for run_id, colour in [("a", "青"), ("東", "red"), ("西", "red"), ("b?", "red")]:
            backend.sql.start(connection, "paint", [colour], id=run_id)
    attempt(backend.write, "??")
    registry = Registry(workflows=[paint], databases=[backend.sql])
    with BlockingNode(registry, data=":memory:", listen="127.0.0.1:0", groups=1) as node:
        untried = "select 1 from raftoral_outbox where state = 'pending' and error is null"
        until(lambda: not backend.query(untried))
        assert [run.id for run in node.list()] == ["b?"]
        assert backend.purge(node, "0s") == 0
    invalid, *mangled = backend.query("select error from raftoral_outbox order by id")
    assert "\\u9752" in invalid.error
    assert ["character set" in each.error for each in mangled] == [True, True]
