"""The architecture pages match the source."""

import re
from pathlib import Path
from pkgutil import resolve_name

import pytest

ROOT = Path(__file__).parents[1]
PACKAGE = ROOT / "raftoral"
ARCHITECTURE = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8")
_DOTTED = re.compile(r"`(?:raftoral\.)?([a-z_]+(?:\.[A-Za-z_]+)+)`")


@pytest.mark.long
def test_every_dotted_name_in_the_architecture_exists() -> None:
    """This covers the walks, the invariants, the design notes and the recipes."""
    pages = [ROOT / "CONTRIBUTING.md", *(ROOT / "docs" / "design").glob("*.md")]
    text = ARCHITECTURE + "".join(page.read_text(encoding="utf-8") for page in pages)
    named = [name for name in _DOTTED.findall(text) if (PACKAGE / name.split(".")[0]).is_dir()]
    assert len(named) > 50
    for name in named:
        resolve_name(f"raftoral.{name}")


@pytest.mark.parametrize("package", ["", "machines", "runtime"])
def test_the_map_lists_every_package_and_module(package) -> None:
    """The table of packages, and the list in a package's docstring, have exactly what is in the folder."""
    folder = PACKAGE / package
    if package:
        rows = re.findall(r"^- (`.*?):", resolve_name(f"raftoral.{package}").__doc__, re.MULTILINE)
    else:
        table = ARCHITECTURE.split("## Packages\n")[1].split("\n## ")[0]
        rows = re.findall(r"^\| (`.*?) \|", table, re.MULTILINE)
    cells = " ".join(rows)
    modules = {path.stem for path in folder.glob("*.py") if not path.name.startswith("__")}
    packages = {f"{path.parent.name}/" for path in folder.glob("*/__init__.py")}
    assert {*re.findall(r"`(\w+/?)`", cells)} == modules | packages


def test_every_path_in_the_recipes_exists() -> None:
    """A path is below the package, its `lang`, or the repository."""
    recipes = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8").split("## Typical changes")[1]
    paths = re.findall(r"`([\w/]+(?:/|\.py|\.lark|\.proto))`", recipes)
    assert len(paths) > 20
    for path in paths:
        assert any((base / path).exists() for base in (PACKAGE, PACKAGE / "lang", ROOT)), path
