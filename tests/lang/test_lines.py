"""A line that is named is a line of the text as its author wrote it."""

from __future__ import annotations

import pytest

from raftoral.errors import WorkflowFailed
from raftoral.lang.compile import compile_source
from raftoral.lang.diagnostics import Diagnostics
from raftoral.lang.format import format_source
from raftoral.lang.source import Source
from raftoral.registry.definition import rwf_definition
from raftoral.testing import run

LIBRARY = "# Shares.\n\n\n\nfn part(n: int) -> int { let all = 12\n return all // n }\n"
TEXT = """import "lib.rwf" as lib
fn half(n: int) -> int { if n == 1 { fail "odd" }
  return lib.part(n) }
workflow w version 1 (way: int) -> int { let n = way - way  let xs = [n]
  if way < 2 { return half(way) }
  if way == 2 { try { return 1 // n }
    finally { sleep 1s } }
  if way == 3 { parallel { branch a { sleep 1s }
    branch b { sleep 1s  log xs[way] } } }
  if way == 4 { try { log xs[way] }
    catch as e { fail e } }
  while 1 // (1 - n) > 0 and way == 5 max 2 {
    sleep 1s }
  return 0 }
"""


def defined(text=TEXT):
    """Return the workflow of a text that imports the library."""
    compiled = compile_source(Source("w.rwf", text), lambda path: Source(path, LIBRARY))
    return rwf_definition(compiled.units[0])


def where(definition, way):
    """Return the place that the failure of a run has."""
    with pytest.raises(WorkflowFailed) as failed:
        run(definition, way).result  # noqa: B018
    return failed.value.where


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("way", "place"),
    [
        (0, "lib.rwf:6 in part"),
        (1, "w.rwf:2 in half"),
        (2, "w.rwf:6"),
        (3, "w.rwf:9"),
        (4, "w.rwf:10"),
        (5, "w.rwf:12"),
    ],
)
def test_a_failure_is_placed_where_it_arose(way, place):
    """Also in a function, a branch or another file, and behind `catch` and `finally`."""
    assert where(defined(), way) == place


def test_the_text_is_stored_as_written_and_its_layout_changes_no_hash():
    """So deploying a formatted file changes nothing."""
    written, laid = defined(), defined(format_source(Source("w.rwf", TEXT), Diagnostics()))
    assert written.source == f'{TEXT}#~ file "lib.rwf"\n{LIBRARY}' != laid.source
    assert (written.meaning_hash, written.text_hash) == (laid.meaning_hash, laid.text_hash)
