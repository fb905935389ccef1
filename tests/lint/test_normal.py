"""The line that stands for a piece of Python: what changes it, and what does not."""

from __future__ import annotations

import ast
import subprocess
import symtable
import sys
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

import raftoral
from raftoral.lint.normal import normalize, normalize_workflow

if TYPE_CHECKING:
    from collections.abc import Iterator

LIBRARY = Path(raftoral.__file__).parent
FILES = sorted((LIBRARY / "registry").glob("*.py")) + sorted((LIBRARY / "lang").glob("[a-d]*.py"))


def line(text: str) -> str:
    """Return the line of a text."""
    return normalize(*ast.parse(text).body)


SAME = [
    ("f(a, b)", "f(\n    (a),\n    b,\n)  # a comment"),
    ("x = 'a' 'b'", 'x = "ab"'),
    ("x = u'\\xe9', 0xFF, 1_000, 1E3", "x = ('é', 255, 1000, 1000.0)"),
    ("x = f'a{b!r:>{w}}' 'c'", 'x = "a" f"{b!r:>{w}}c"'),
    ("x = f'{d[\"a\"]:}'", "x = f\"{d['a']:}\""),
    ("x = f'a'", "x = 'a'"),
    ("del (a, b), c", "del a, b, c"),
    ("def f(a): 'Says something.'; return a", "def f(a):\n    return a"),
    ("def f(a: int = 1) -> int: return a", "def f(a=1): return a"),
    ("def f():\n    b: int = 1\n    return b", "def f():\n    b = 1\n    return b"),
    ("def f():\n    pass", "def f(): ..."),
    ("X: Final = 1", "X = 1"),
    # The names of variables that only the function knows.
    ("def f(a):\n    b = a\n    return b", "def f(a):\n    c = a\n    return c"),
    ("f(key=lambda a: a.b)", "f(key=lambda c: c.b)"),
    ("[a for a in b if a]", "[c for c in b if c]"),
    ("[a for a in a]", "[b for b in a]"),
    ("def f():\n    for a in b: lambda: a", "def f():\n    for c in b: lambda: c"),
    (
        "def f():\n    try: g()\n    except E as a: h(a)",
        "def f():\n    try: g()\n    except E as b: h(b)",
    ),
    (
        "def f(m):\n    match m:\n        case [a, *b] | {'k': a, **b}: return C(a, b)",
        "def f(m):\n    match m:\n        case [x, *y] | {'k': x, **y}: return C(x, y)",
    ),
    (
        "def f():\n    return [(a := g(b)) for b in c], a",
        "def f():\n    return [(d := g(e)) for e in c], d",
    ),
]


@pytest.mark.parametrize(("one", "same"), SAME)
def test_what_does_the_same_is_the_same_line(one: str, same: str) -> None:
    """Layout, spelling, types, docstrings and the names of locals do not show."""
    assert line(one) == line(same)


def test_imports_have_one_line_on_every_python(monkeypatch):
    """Python 3.15 gives them the field `is_lazy`, which is imitated on earlier versions."""
    nodes = ast.parse("import a\nfrom . import b").body
    for node in nodes:
        if "is_lazy" not in node._fields:
            monkeypatch.setattr(node, "_fields", (*node._fields, "is_lazy"))
            node.is_lazy = 0
    assert normalize(*nodes) == (
        "[ (Import names [ (alias name a ) ] ) (ImportFrom names [ (alias name b ) ] level 1 ) ]"
    )


OTHER = [
    ("f(a, b)", "f(b, a)"),
    ("x = 1", "x = True"),
    ("x = 1", "x = 1.0"),
    ("x = 'a'", "x = b'a'"),
    ("x = '{a}'", "x = f'{a}'"),
    ("x = f'{a}{b}'", "x = f'{a} {b}'"),
    ("x = {None: a}", "x = {**a}"),
    ("if a:\n    b()\n    c()", "if a:\n    b()\nc()"),
    ("a.b", "a.c"),
    ("f(a=1)", "f(b=1)"),
    ("def f(a): return g(a)", "def f(b): return g(b)"),
    ("def f():\n    b = 1\n    return b", "def f():\n    b = 1\n    return c"),
    ("def f():\n    global b; b = 1", "def f():\n    global c; c = 1"),
    ("def f():\n    a, b = 1, 2\n    return a", "def f():\n    a, b = 1, 2\n    return b"),
    ("def f():\n    from a import b; b()", "def f():\n    from a import c; c()"),
    ("[a for b in a]", "[b for b in a]"),
    # A declared name is a field of a dataclass.
    ("class A:\n    a: int = 1", "class A:\n    a = 1"),
    ("class A:\n    a: int", "class A:\n    b: int"),
    (
        "def f():\n    class A:\n        a = 1\n    return A",
        "def f():\n    class A:\n        b = 1\n    return A",
    ),
]


@pytest.mark.sampled
@pytest.mark.parametrize(("one", "other"), OTHER)
def test_what_does_something_else_is_another_line(one: str, other: str) -> None:
    """Values, order, attributes, arguments by name, and names that others know do show."""
    assert line(one) != line(other)


def test_the_types_of_a_workflows_parameters_count() -> None:
    """They say how a stored input is read; its Python name and the type of its result do not."""

    def workflow(text: str) -> str:
        (node,) = ast.parse(text).body
        assert isinstance(node, ast.FunctionDef)
        return normalize_workflow(node, [])

    one = workflow("def f(a: list[int]) -> Flow[int]: yield a")
    assert one == workflow("def g(a: 'list[int]'): yield a")
    assert one != workflow("def f(a: list[str]) -> Flow[int]: yield a")
    assert one != workflow("def f(a) -> Flow[int]: yield a")


EVERY_KIND = """
@dataclass(frozen=True)
class Order(Base, slots=True):
    id: str
    lines: list[int] = field(default_factory=list)
    count = 0
def total(order, /, *rest: int, tax=Decimal("0.2"), **more) -> Decimal:
    due: int = sum(line * 2 for line in order.lines if line > 1e3)
    if (left := due % 7) and not more:
        raise Odd(f"{left!r:>{WIDTH}.{PLACES}} left{{}}") from None
    return -due
def changes(a):
    global B, C
    B = [*a[1:2], a[::3], *{1, b"\\xff"}]
    def inner():
        nonlocal a
        a += B[0]
        del a[0], (a.b, a.c)
    assert a, "\\N{BULLET}"
    while a:
        break
    else:
        pass
def goes(a):
    from .b import c as d, e
    import f.g
    for h, *i in a:
        continue
    try:
        with a as j, f(k=1) as (l, m): yield {n: o for n, o in j}
    except (E, F) as p:
        p = yield from {**p, "q": p}
    finally:
        x = lambda y, *, z=1: (y if z else ...)
    return {r for r in [s for s in a]}, x
def picks(a):
    match a:
        case {"k": b, **c} | [b, *c] if b: return c
        case D(1, e=None) | -1 | E.F as g: return g
        case _: return a < 1 <= 2 is not None
    try: a()
    except* G: pass
async def waits(a):
    async with a: await a
    async for b in a: print([c async for c in b])
"""


def test_digests_stay_as_they_are() -> None:
    """They are stored for years; others, also of a newer Python, would park every running workflow."""
    tree = ast.parse(EVERY_KIND)
    kinds = {kind for base in (ast.stmt, ast.expr, ast.pattern) for kind in base.__subclasses__()}
    left_out = kinds - {type(node) for node in ast.walk(tree)}
    assert {kind.__name__ for kind in left_out} <= {"TypeAlias", "TemplateStr", "Interpolation"}
    digests = {one.name: sha256(normalize(one).encode()).hexdigest()[:16] for one in tree.body}
    assert digests == {
        "Order": "2bd4018782060a81",
        "total": "5c3da3638490540a",
        "changes": "8c70dcfab5d9cd83",
        "goes": "448f1ba502176db5",
        "picks": "14d137c73ee4c0c5",
        "waits": "d1d3715ddb51e8ea",
    }


# ------------------------------------------------------------------ laws
@pytest.mark.long
def test_a_formatter_changes_no_line(tmp_path: Path) -> None:
    """Files of the library, written anew by two formatters of other taste, have the lines they had."""
    for path in FILES:
        (tmp_path / f"{path.parent.name}_{path.name}").write_bytes(path.read_bytes())
    options = (
        "--line-length=50",
        "--config=format.quote-style='single'",
        "--config=format.preview=true",
    )
    ruff = Path(sys.executable).with_name("ruff")
    subprocess.run([ruff, "format", "--quiet", "--isolated", *options, tmp_path], check=True)
    changed = 0
    for path in FILES:
        text = path.read_text()
        laid = (tmp_path / f"{path.parent.name}_{path.name}").read_text()
        changed += laid != text
        assert line(laid) == line(text) == line(ast.unparse(ast.parse(text))), path
    assert changed > len(FILES) / 2


@pytest.mark.long
def test_no_local_variables_name_shows() -> None:
    """Each variable that is local by Python's own tables may have another name."""
    renamed = 0
    for path in FILES[::2]:
        text = path.read_text()
        tables = dict(_functions(symtable.symtable(text, str(path), "exec")))
        for node in ast.walk(ast.parse(text)):
            table = isinstance(node, ast.FunctionDef) and tables.get((node.name, node.lineno))
            if not table:
                continue
            before = normalize(node)
            for name in _locals(table):
                _rename(node, name, f"{name}_too")
                renamed += 1
            assert normalize(node) == before, (path, node.name)
    assert renamed > 200


def _functions(
    table: symtable.SymbolTable,
) -> Iterator[tuple[tuple[str, int], symtable.SymbolTable]]:
    for inner in table.get_children():
        if inner.get_type() == "function":
            yield (inner.get_name(), inner.get_lineno()), inner
        else:
            yield from _functions(inner)


def _locals(table: symtable.SymbolTable) -> set[str]:
    """Return the names that are plain variables in a function and in everything inside of it."""
    waiting, names, taken = [table], set[str](), set[str]()
    for inner in waiting:
        waiting += inner.get_children()
        for one in inner.get_symbols():
            plain = one.is_local() and not (
                one.is_parameter() or one.is_imported() or one.is_namespace()
            )
            (names if plain or one.is_free() else taken).add(one.get_name())
    return names - taken


def _rename(tree: ast.AST, old: str, new: str) -> None:
    for node in ast.walk(tree):
        if isinstance(node, ast.alias | ast.FunctionDef | ast.ClassDef):
            continue
        for field in ("id", "name", "rest"):
            if getattr(node, field, None) == old:
                setattr(node, field, new)
