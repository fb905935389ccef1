"""What a user installs is what was built: the wheel carries the grammar, the examples and the REPL."""

import re
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest

from raftoral import __version__

pytestmark = pytest.mark.long


def test_the_wheel_has_the_packages_and_their_assets_and_nothing_else(wheel: Path) -> None:
    """Only raftoral and raftoral_repl reach site-packages, with grammar and workflows inside."""
    names = zipfile.ZipFile(wheel).namelist()
    tops = {name.split("/")[0] for name in names}
    assert tops == {"raftoral", "raftoral_repl", f"raftoral-{__version__}.dist-info"}
    for wanted in (
        "raftoral/py.typed",
        "raftoral/_assets/grammar/rwf.lark",
        "raftoral/_assets/workflows/order.rwf",
        "raftoral/_assets/workflows/order.py",
        "raftoral_repl/app.py",
    ):
        assert wanted in names
    for_agents = zipfile.ZipFile(wheel).read("raftoral/cli/templates/common/AGENTS.md.tmpl")
    guides = re.findall(r"`(\w+/[\w-]+\.md)`", for_agents.decode())
    assert len(guides) > 5
    assert {f"raftoral/_assets/docs/{each}" for each in guides} <= {*names}
    assert not [name for name in names if "/sim/" in name], "the simulator belongs to the tests"


def test_an_installed_wheel_compiles_an_example_and_has_its_command(
    wheel: Path, tmp_path: Path
) -> None:
    """From the wheel alone, away from the checkout, an example compiles and the command answers."""
    site = tmp_path / "site"
    subprocess.run(
        [sys.executable, "-m", "pip", "install", "-q", "--no-deps", "--target", str(site), wheel],
        check=True,
        capture_output=True,
    )
    program = """
import sys
sys.path[:0] = sys.argv[1:3]
import raftoral
assert raftoral.__file__.startswith(sys.argv[1]), raftoral.__file__
from raftoral.system.assets import asset
from raftoral.lang.compile import compile_source
from raftoral.lang.source import Source
from raftoral.registry.files import import_loader
from raftoral.lang import tables
del tables.build  # The wheel has them.
for path in sorted(asset("workflows").glob("*.rwf")):
    compiled = compile_source(Source(path.name, path.read_text()), import_loader(path))
    assert not compiled.diagnostics, (path, compiled.diagnostics)
from raftoral.cli import main
sys.argv[1:] = ["version"]
sys.exit(main())
"""
    done = subprocess.run(
        [sys.executable, "-I", "-c", program, str(site), sysconfig.get_paths()["purelib"]],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert __version__ in done.stdout


def test_the_wheel_is_for_all_platforms(wheel):
    """It has nothing compiled."""
    assert wheel.name.endswith("-py3-none-any.whl")
    with zipfile.ZipFile(wheel) as archive:
        assert not [name for name in archive.namelist() if name.endswith((".so", ".c"))]
