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


@pytest.mark.parametrize(
    ("heading", "folder"),
    [
        ("Packages", PACKAGE),
        ("The layout of `machines/`", PACKAGE / "machines"),
        ("The layout of `runtime/`", PACKAGE / "runtime"),
    ],
)
def test_the_map_lists_every_package_and_module(heading, folder) -> None:
    """The first column of each table has exactly what is in its folder."""
    table = ARCHITECTURE.split(f"## {heading}\n")[1].split("\n## ")[0]
    cells = " ".join(re.findall(r"^\| (`.*?) \|", table, re.MULTILINE))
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
