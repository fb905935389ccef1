"""A folder with histories and their code, as a user has it."""

from __future__ import annotations

import shutil
import sys
from io import StringIO
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from raftoral.cli import main
from raftoral.runtime.history.rhx import write_rhx
from raftoral.testing import Signal, Takes, run
from raftoral.testing.failed import RECENT_RUNS
from raftoral_repl.opening import DEMO
from tests.repl import shop

if TYPE_CHECKING:
    from collections.abc import Callable


@pytest.fixture(autouse=True)
def _folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setitem(sys.modules, "shop", shop)  # So the one that `--app` loads does not stay.
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    shutil.copy(DEMO, tmp_path)
    shutil.copy(shop.__file__, tmp_path)
    Path("other.rwf").write_text(
        Path(DEMO).read_text().replace("  saga {", "  checkpoint new = 1\n  saga {")
    )
    options = {"real": True, "signals": [Signal("approve", {"by": "eve"}, "3h")]}
    mocks = {shop.charge: Takes("2s", "p-1")}
    paid = run(shop.order, shop.Order("ann@example.com", ["lamp", "desk"]), mocks=mocks, **options)
    paid.save("paid.rhx")
    with pytest.raises(KeyError):
        run(shop.order, shop.Order("bo@example.com", ["lamp", "sofa"]), **options)
    Path("parked.rhx").write_bytes(write_rhx(RECENT_RUNS.pop()[0]))
    Path("cut.rhx").write_bytes(Path("paid.rhx").read_bytes()[:200])
    Path("flipped.rhx").write_bytes(Path("paid.rhx").read_bytes().replace(b"r-lamp", b"r-lump"))
    Path("foreign.rhx").write_text('{"events": []}')


@pytest.fixture
def raftoral(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Callable[..., str]:
    """Run a command with this input, check its exit code, and return its output."""

    def call(arguments: str, typed: str = "", code: int = 0) -> str:
        monkeypatch.setattr(sys, "stdin", StringIO(typed))
        found, output = main(arguments.split()), capsys.readouterr()
        assert found == code, output.out + output.err
        return output.out

    return call
