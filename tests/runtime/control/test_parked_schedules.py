"""A scheduled run waits if the code cannot take all of its input, and the release check objects to such code."""

import importlib
import linecache
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest

from raftoral import BlockingNode, DefinitionRefused, InvalidInput, Registry
from raftoral.advice import slips
from tests.waiting import until

pytestmark = pytest.mark.long

APP = """
from dataclasses import dataclass
from raftoral import Flow, Now, durable

@dataclass
class Parcel:
    kilos: int
    {field}

@durable(version={version})
def ship({before}parcel: Parcel | None = None) -> Flow[bool]:
    yield from Now()
    return parcel.fragile
"""
FRAGILE = "fragile: bool = False"


@pytest.fixture
def release(tmp_path, monkeypatch):
    """Return a function that writes a release, and returns its node."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def write(field, version=1, before=""):
        (tmp_path / "parcels.py").write_text(
            APP.format(field=field, version=version, before=before)
        )
        importlib.invalidate_caches()
        registry = Registry.of(importlib.import_module("parcels"))
        return lambda: BlockingNode(
            registry, data=tmp_path / "data", listen="127.0.0.1:0", groups=1
        )

    def fresh(*args, **kwargs):
        sys.modules.pop("parcels", None)
        return write(*args, **kwargs)

    yield fresh
    sys.modules.pop("parcels", None)


def objections(folder):
    """Return the output of a `replay-check` that must fail."""
    words = ["replay-check", "parcels.py", "histories", "--fetch", "--node", "data"]
    done = subprocess.run(
        [sys.executable, "-m", "raftoral", *words],
        cwd=folder,
        text=True,
        capture_output=True,
        check=False,
    )
    assert done.returncode == 1, done.stdout + done.stderr
    return " ".join(done.stdout.split())


@pytest.mark.release
def test_a_run_waits_for_the_field_that_a_rollback_has_removed(release, tmp_path):
    """It does not start without that value."""
    given = [{"kilos": 2, "fragile": True}]
    with release("")() as node, pytest.raises(InvalidInput, match="no field 'fragile'"):
        node.put_schedule("daily", "ship", given, when="every 1d")
    with release(FRAGILE)() as node:
        node.put_schedule("daily", "ship", given, when="every 1d")
        rolled_back = release("")
        assert "the runs of schedule daily would park" in objections(tmp_path)
    with rolled_back() as node:
        node.backfill_schedule("daily", *last_day())
        until(lambda: node.list("parked"))
        (parked,) = node.list("parked")
        assert node.show(parked.id).park_code == "refused_start"
    with release(FRAGILE)() as node:
        assert node.wait(parked.id).result is True


def last_day():
    """Return a period with one time of a daily schedule."""
    now = datetime.now(UTC)
    return now - timedelta(days=1), now


@pytest.mark.release
def test_a_new_version_that_moves_a_parameter_is_refused(release, tmp_path):
    """A restart would release it without a deploy. A comment says that no caller passes values by position."""
    with release("")():
        release("", 2, "express: bool = False, ")
        assert "the value for `parcel` now goes to `express`" in objections(tmp_path)
    moved = release("", 2, "express: bool = False, ")
    with pytest.raises(DefinitionRefused, match="allow RPY38 because"), moved():
        pass
    comment = "  # raftoral: allow RPY38 because all callers use names\n    "
    linecache.clearcache()  # A new process would read the file again.
    slips._allowed_lines.cache_clear()
    with release("", 2, f"{comment}express: bool = False, ")() as node:
        assert max(each.version for each in node.definitions()) == 2


def test_a_keyword_only_parameter_has_no_position_to_lose(release):
    """No caller can have passed it by position."""
    with release("", 1, "*, ")():
        pass
    linecache.clearcache()  # A new process would read the file again.
    with release("", 2, "express: bool = False, *, ")() as node:
        assert max(each.version for each in node.definitions()) == 2
