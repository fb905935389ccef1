"""A saved parser is trusted only if it is whole, current, and as well protected as the code."""

import subprocess
import sys

import pytest
from lark import UnexpectedInput

from raftoral.lang import grammar, tables
from raftoral.lang.diagnostics import Diagnostics
from raftoral.lang.parse import parse
from raftoral.lang.source import Source

SMALL = 'start: "retry" INT | "go" NAME\nsingle_expr: INT\nINT: /[0-9]+/\nNAME: /[a-z0-9]+/\n%ignore " "\n'


@pytest.fixture
def saved(tmp_path):
    """Return a file with the parser of a small grammar."""
    (file := tmp_path / "tables").write_bytes(tables.save(SMALL, [None]))
    file.chmod(0o644)
    return file


def test_a_saved_parser_reads_whole_words(saved):
    """A keyword is a name where only that may stand."""
    for parser in (tables.load(saved, SMALL, None), tables.build(SMALL, None)):
        assert parser.parse("retry 3", start="start").children == ["retry", "3"]
        assert parser.parse("go retry", start="start").children == ["go", "retry"]
        assert grammar.fixed_texts(parser).items() >= {"RETRY": "retry", "GO": "go"}.items()
        with pytest.raises(UnexpectedInput):
            parser.parse("retry3", start="start")


@pytest.mark.parametrize(("name", "parses"), [("version 1", True), ("version1", False)])
def test_so_does_that_of_the_language(name, parses):
    """No name can stand there, so Lark's lexer alone would split the word."""
    tree = parse(Source("w.rwf", f"workflow w {name} () {{ }}"), Diagnostics(), explain=False)
    assert (tree is not None) == parses


def test_a_parser_for_anything_else_is_ignored(saved, monkeypatch):
    """Another file, grammar, transformer or version of Lark."""
    assert tables.load(saved.with_name("missing"), SMALL, None) is None
    assert tables.load(saved, f"{SMALL}// changed", None) is None
    assert tables.load(saved, SMALL, object()) is None
    monkeypatch.setattr("lark.__version__", "0.1")
    assert tables.load(saved, SMALL, None) is None


def test_a_damaged_parser_is_ignored(saved):
    """A flipped bit or a missing end."""
    good = saved.read_bytes()
    for at in range(100, len(good) - 200, 97):
        for damaged in (good[:at], good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :]):
            saved.write_bytes(damaged)
            assert tables.load(saved, SMALL, None) is None


@pytest.mark.parametrize("exposed", ["file", "folder"])
def test_a_parser_that_others_can_write_is_not_read(saved, exposed, monkeypatch):
    """It is a pickle, which could run their code."""
    monkeypatch.delattr(tables, "ZipFile")
    (saved if exposed == "file" else saved.parent).chmod(0o777)
    assert tables.load(saved, SMALL, None) is None


@pytest.mark.long
def test_a_process_loads_only_what_it_uses():
    """Importing `Node` loads no engine, and neither does a filter."""
    program = """
import sys
from raftoral import Node
from raftoral.runtime.visibility.filters import where_of
assert where_of('status in ["failed"] and not (age > 2h or checkpoints.total < 9.99EUR)').cells == {"total"}
assert "raftoral.runtime.engine" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)
