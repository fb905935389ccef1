"""Syntax that only stored sources have: the tools read it there, and a file cannot use it."""

import pytest

from raftoral.lang.compile import compile_source
from raftoral.lang.inspecting import Inspector
from raftoral.lang.read import read_bundle
from raftoral.lang.source import Source

PROGRAM = """
activity a.b(x: int) -> int timeout 5s idempotent
{top}
workflow w version 1 edition 2 (x: int, xs: list<int>, o: int?) {{
  {line}
}}
"""

each_form = pytest.mark.parametrize(
    ("top", "line", "stored_hash", "advice"),
    [
        ("", "compute a.b(x) retry never", "f2fd04cd2d848389", "never"),
        ("policy once = never", "compute a.b(x) retry once", "f2fd04cd2d848389", "never"),
        ("", "log text(contains(xs, x))", "c36084f274cc9db4", "write `x in xs`"),
        (
            "",
            "var v: int? = o  if v is not none { let w = v  log text(w ?? 1) }",
            "2e02ca6a0c41697c",
            "never none",
        ),
    ],
)


@each_form
def test_a_stored_source_compiles_as_it_did(top, line, stored_hash, advice):
    """The hashes are those of release 1.2.0. The debugger shows the text as it was written."""
    text = PROGRAM.format(top=top, line=line)
    inspector = Inspector(Source("w.rwf", text), None, stored_edition=2)
    assert inspector.source.text == text
    for unit in (inspector.unit, *read_bundle(text).units):
        assert unit.meaning_hash().startswith(stored_hash)


@each_form
def test_a_file_is_refused(top, line, stored_hash, advice):
    """The error names the form."""
    made = compile_source(Source("w.rwf", PROGRAM.format(top=top, line=line)))
    (error,) = [each for each in made.diagnostics if each.severity == "error"]
    assert advice in f"{error.message} {error.label}"


@pytest.mark.parametrize(
    ("top", "line"),
    [
        ("policy never = 3", "compute a.b(x) retry never"),
        ("fn contains(a: int, b: int) -> bool { return a < b }", "log text(contains(x, 2))"),
        ("", "var never = 1  let retry = 2  let y = retry  never = y  log text(never)"),
        ("", 'log "retry never" # retry never, contains(a, b)'),
    ],
)
def test_the_words_are_free_as_names(top, line):
    """They mean the same in a file and in a stored source."""
    text = PROGRAM.format(top=top, line=line)
    (unit,), (stored,) = compile_source(Source("w.rwf", text)).units, read_bundle(text).units
    assert unit.meaning_hash == stored.meaning_hash()
