"""Wrote the archives beside this file. Run it with the Python of release 1.2.0; an archive is never written again.

Each has a data folder, the application's database and some exports. Its node was killed with two steps in flight.
"""

import os
import shutil
import subprocess
import sys
import tarfile
import time
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory

HERE = Path(__file__).parent
WAITING = (
    "fallback", "in_saga", "skipping", "seats", "two_children", "rwf.fallback", "rwf.remote", "rwf.racing",
    "rwf.dividing", "rwf.once",
)  # fmt: skip
ENDED = ("seats", "copied_seats", "skipping", "rwf.dividing")
"""The run of each of these workflows has the id ``ended-NAME``, and an export."""


def until(condition):
    """Wait until a condition holds."""
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def live(keys):
    """Make the runs in the working folder, and exit without stopping the node."""
    from sqlalchemy import event, text

    from raftoral import BlockingNode
    from raftoral.runtime.history.rhx import write_rhx

    shop, flows = map(import_module, ("shop", "flows"))
    with shop.engine.begin() as connection:
        connection.execute(text("create table entries (what text)"))
    shop.sql.create_table()
    options = {"listen": "127.0.0.1:0", "groups": 1, "storage": "sqlite", "encryption": keys}
    with BlockingNode(flows.registry, data="data", **options) as node:
        for name in ("programs", "once"):
            node.deploy((HERE / f"{name}.rwf.txt").read_text())
        for name in WAITING:
            node.start_run(name, [name], id=name)
            until(lambda name=name: any(each.kind == "signal" for each in node.show(name).standing))
        for name in ENDED:
            run = node.start_run(name, [name], id=f"ended-{name}")
            node.signal(run.id, "go")
            node.wait(run.id, 60, or_parked=True)
            Path(f"{name}.rhx").write_bytes(write_rhx(node.history(run.id)))

        shop.FAULTS.update(card="down", invoice="down")
        for name in ("rwf.undone", "rwf.parent"):
            assert node.wait(node.start_run(name, [name], id=name).id, 60).status == "failed"
        shop.FAULTS["reserve"] = "down"
        node.retry("rwf.parent")  # It has yet to reach its child again.
        until(lambda: any(each.error for each in node.show("rwf.parent").standing))

        shop.FAULTS["model", "second"] = "hangs"
        node.start_run("agent", ["ticket"], id="agent")
        until(lambda: ("model", "second") in shop.LEDGER)
        event.listen(shop.sessions, "after_commit", lambda _: has_entry(shop) and os._exit(0))
        node.start_run("entry", ["entry"], id="entry").result(60)
    raise AssertionError("the commit has not ended the process")


def has_entry(shop):
    """Return whether the transactional step has committed."""
    with shop.engine.connect() as connection:
        return bool(connection.exec_driver_sql("select count(*) from entries").scalar())


def record(name):
    """Write one archive."""
    with TemporaryDirectory() as code, TemporaryDirectory() as stored:
        shutil.copy(HERE / "shop.py", code)
        shutil.copy(HERE / "flows.py.txt", Path(code, "flows.py"))
        environment = os.environ | {"PYTHONPATH": code, "SHOP_DATABASE": "shop.db"}
        keys = ["keys.json"] if name == "encrypted" else []
        commands = [["-m", "raftoral", "keys", "create", *keys]] if keys else []
        for command in (*commands, [__file__, "live", *keys]):
            subprocess.run([sys.executable, *command], cwd=stored, env=environment, check=True)
        with tarfile.open(HERE / f"{name}.tar.xz", "x:xz") as archive:
            archive.add(stored, ".")


if __name__ == "__main__":
    if sys.argv[1:2] == ["live"]:
        live(next(iter(sys.argv[2:]), None))
    for each in ("plain", "encrypted"):
        record(each)
