"""The parser's tables are kept, and what is kept is trusted only if it is exactly that."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest
from lark import UnexpectedInput

from raftoral.cli.shared.cache import FolderCache
from raftoral.lang import grammar, tables
from raftoral.lang.grammar import STARTS, grammar_text
from tests.examples import FIXED_EXAMPLES
from tests.lang.corpus import sources

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.long


ORDER = (FIXED_EXAMPLES / "order.rwf").read_text()


class Shelf:
    """A store that counts."""

    def __init__(self) -> None:
        self.kept: dict[str, bytes] = {}
        self.writes = 0

    def read(self, name: str) -> bytes | None:
        """Return what is kept."""
        return self.kept.get(name)

    def write(self, name: str, data: bytes) -> None:
        """Keep."""
        self.writes += 1
        self.kept[name] = data


@pytest.fixture(scope="module")
def shelf() -> Shelf:
    """A shelf with the tables of the grammar, which take a while to build."""
    shelf = Shelf()
    tables.tables(grammar_text(), STARTS, shelf)
    return shelf


def key_of(data: bytes) -> str:
    """Return the key that kept bytes begin with."""
    found: str = json.loads(data.partition(b"\n")[0])["key"]
    return found


def test_kept_tables_parse_as_built_ones_do(shelf: Shelf) -> None:
    """A parser from the kept bytes gives the same tree, with and without all tokens."""
    again = tables.tables(grammar_text(), STARTS, shelf)
    assert shelf.writes == 1
    for keep in (False, True):
        kept = tables.restore(again, None, keep_all_tokens=keep)
        built = grammar.build(None, keep_all_tokens=keep)
        same = kept.parse(ORDER, start="start") == built.parse(ORDER, start="start")
        assert same


@pytest.mark.parametrize("damage", [b"", b"\x80\x04garbage", b"{}\n{}\n", b"[1]\n[2]", b"null\n1"])
def test_foreign_bytes_are_no_tables(shelf: Shelf, damage: bytes) -> None:
    """Anything else than what was written is not read."""
    (good,) = shelf.kept.values()
    assert tables.decode(damage, key_of(good)) is None


def test_every_flipped_byte_is_noticed(shelf: Shelf) -> None:
    """Damaged bytes are never tables, and whole ones only of their own grammar."""
    (good,) = shelf.kept.values()
    key = key_of(good)
    assert tables.decode(good, key) is not None
    for at in range(0, len(good) - 1, 1009):
        damaged = good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :]
        assert tables.decode(damaged, key) is None
    assert tables.decode(good, "another") is None


@pytest.mark.long
def test_the_part_for_expressions_parses_as_the_whole_grammar_does():
    """The texts are the ends of the corpus's lines, so many are no expressions."""
    found = tables.tables(grammar._part_for("single_expr"), ["single_expr"], None)
    part, whole = tables.restore(found, None, keep_all_tokens=False), grammar.build(None)

    def tree(parser, text):
        try:
            return parser.parse(text, start="single_expr")
        except UnexpectedInput:
            return None

    texts = {end for _, text in sources() for end in re.findall(r"(?:=|return|expect) (.*)", text)}
    expected = {text: tree(whole, text) for text in texts}
    assert {text: tree(part, text) for text in texts} == expected
    assert 300 < sum(each is not None for each in expected.values()) < len(texts)


@pytest.mark.long
def test_a_process_loads_only_what_it_uses():
    """Importing `Node` loads no engine, and a filter builds no parser for files."""
    program = """
import sys
from raftoral import Node
from raftoral.lang import grammar
from raftoral.runtime.visibility.filters import where_of
grammar.TABLES_FILE = 'missing'
assert where_of('status in ["failed"] and not (age > 2h or checkpoints.total < 9.99EUR)').cells == {"total"}
assert not grammar._tables.cache_info().currsize
assert "raftoral.runtime.engine" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_another_grammar_has_its_own_tables() -> None:
    """A small grammar, changed, never finds the tables of before; damaged ones are made anew."""
    shelf = Shelf()
    small = "start: A\nsingle_expr: A\nA: /a/\n"
    tables.tables(small, STARTS, shelf)
    tables.tables(small + "// changed", STARTS, shelf)
    assert len(shelf.kept) == 2
    name = next(iter(shelf.kept))
    shelf.kept[name] = b"damaged"
    found = tables.tables(small, STARTS, shelf)
    assert shelf.writes == 3
    assert tables.restore(found, None, keep_all_tokens=False).parse("a", start="start")
    tables.tables(small, STARTS, shelf)
    assert shelf.writes == 3


def test_shipped_tables_are_ignored_unless_they_fit(shelf, tmp_path, monkeypatch):
    """They may be missing, or built by another version of Lark."""
    monkeypatch.setattr(grammar, "asset", lambda _folder: tmp_path)
    load = grammar._shipped_tables.__wrapped__
    assert load() is None
    (tmp_path / grammar.TABLES_FILE).write_bytes(*shelf.kept.values())
    assert load()
    monkeypatch.setattr("lark.__version__", "0.1")
    assert load() is None


def test_a_folder_keeps_bytes(tmp_path: Path) -> None:
    """What is written is read, whole; a folder that cannot be made is done without."""
    folder = FolderCache(tmp_path / "a" / "b")
    assert folder.read("x") is None
    folder.write("x", b"1")
    folder.write("x", b"22")
    assert folder.read("x") == b"22"
    assert [path.name for path in (tmp_path / "a" / "b").iterdir()] == ["x"]
    (tmp_path / "file").write_text("")
    nowhere = FolderCache(tmp_path / "file" / "b")
    nowhere.write("x", b"1")
    assert nowhere.read("x") is None


def test_every_process_builds_the_same_tables():
    """So two builds of one commit give the same wheel."""
    code = "import sys; from raftoral.lang import grammar; sys.stdout.buffer.write(grammar.encoded_tables())"
    other = subprocess.run([sys.executable, "-c", code], capture_output=True, check=True)
    assert other.stdout == grammar.encoded_tables()
