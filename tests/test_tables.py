"""The architecture pages match the source."""

import re
from pathlib import Path
from pkgutil import resolve_name

import pytest

ROOT = Path(__file__).parents[1]
PACKAGE = ROOT / "raftoral"
ARCHITECTURE = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8")
_DOTTED = re.compile(r"`(?:raftoral\.)?([a-z_]+(?:\.[A-Za-z_]+)+)`")

_INTERNALS = re.compile(
    r"^\s*(import|from) (dis|opcode)\b|\.(co_code|co_exceptiontable|f_lasti|__basicsize__)\b"
    r"|\bgc\.get_refer|\bsys\.getrefcount|\bpythonapi\b|\bimportlib\._|\batexit\._|\bthreading(\.|, \")_"
    r"|\bgc\.callbacks|\basyncio\._set|\bsys\.monitoring|\bstream\._file\b|getattr\(origin, \"_[a-z]"
    r"|\bgetclosurevars\(kind",
    re.MULTILINE,
)


@pytest.mark.long
def test_every_dotted_name_in_the_architecture_exists() -> None:
    """This covers the walks, the invariants, the design notes and the recipes."""
    pages = [ROOT / "CONTRIBUTING.md", *(ROOT / "docs" / "design").glob("*.md")]
    text = ARCHITECTURE + "".join(page.read_text(encoding="utf-8") for page in pages)
    named = [name for name in _DOTTED.findall(text) if (PACKAGE / name.split(".")[0]).is_dir()]
    assert len(named) > 50
    for name in named:
        resolve_name(f"raftoral.{name}")


@pytest.mark.parametrize("package", ["", "interface", "machines", "replay", "runtime"])
def test_the_map_lists_every_package_and_module(package) -> None:
    """The tree, and the list in a package's docstring, have exactly what is in the folder."""
    folder = PACKAGE / package
    if package:
        rows = re.findall(r"^- (`.*?):", resolve_name(f"raftoral.{package}").__doc__, re.MULTILINE)
        listed = {*re.findall(r"`(\w+/?)`", " ".join(rows))}
    else:
        tree = ARCHITECTURE.split("\nraftoral/\n")[1].split("\nrepl/")[0]
        rows = re.findall(r"^    (\S.*?)  ", tree, re.MULTILINE)
        listed = {name.removesuffix(".py") for name in " ".join(rows).split()} - {"*"}
    modules = {path.stem for path in folder.glob("*.py") if not path.name.startswith("__")}
    packages = {f"{path.parent.name}/" for path in folder.glob("*/__init__.py")}
    assert listed == modules | packages


def test_the_map_opens_every_package_of_the_runtime() -> None:
    """Its files exist, and so do the ten to read first."""
    opened, api = ARCHITECTURE.split("\nraftoral/runtime/\n")[1].split("\nraftoral/api/\n")
    runtime = PACKAGE / "runtime"
    packages = [*runtime.glob("*/__init__.py"), *runtime.glob("execution/*/__init__.py")]
    listed = {*re.findall(r"^ +(\w+)/", opened, re.MULTILINE)}
    assert listed == {path.parent.name for path in packages}
    first = re.findall(r"^\| \d+\. `(.+?)`", ARCHITECTURE, re.MULTILINE)
    files = [PACKAGE / each for each in first]
    files += [runtime / each for each in re.findall(r"\w+\.py", opened)]
    files += [PACKAGE / "api" / each for each in re.findall(r"\w+\.py", api.split("```")[0])]
    assert (len(first), [each for each in files if not each.exists()]) == (10, [])


def test_the_page_on_cpython_names_every_module_that_uses_its_internals() -> None:
    """It names no other module, and each of its tests exists."""
    page = (ROOT / "docs" / "design" / "cpython.md").read_text(encoding="utf-8")
    cells = " ".join(re.findall(r"^\| (`.*?) \|", page, re.MULTILINE))
    using = {
        ".".join(path.relative_to(folder).with_suffix("").parts)
        for folder in (PACKAGE, ROOT / "repl")
        for path in folder.rglob("*.py")
        if _INTERNALS.search(path.read_text(encoding="utf-8"))
    }
    assert {*re.findall(r"`([\w.]+)`", cells)} == using
    assert all((ROOT / path).exists() for path in re.findall(r"`(tests/.*?)`", page))


def test_every_path_in_the_recipes_exists() -> None:
    """A path is below the package, its `lang`, or the repository."""
    recipes = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8").split("## What depends")[1]
    paths = re.findall(r"`([\w/]+(?:/|\.py|\.lark|\.proto))`", recipes)
    assert len(paths) > 20
    for path in paths:
        assert any((base / path).exists() for base in (PACKAGE, PACKAGE / "lang", ROOT)), path
