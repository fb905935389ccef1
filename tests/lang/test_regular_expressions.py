"""Python before 3.11.5 does not undo the failed iteration of a possessive group. Debian 12 has such a Python."""

from raftoral.lang.read import parse_and_check
from raftoral.lang.source import STRING_OR_COMMENT, Source


def test_a_string_with_an_open_brace_ends_at_its_quote():
    """The brace after it closes the block."""
    text = 'workflow w version 1 () {\n  if true { log "{" }\n}\n'
    assert STRING_OR_COMMENT.findall(text) == ['"{"']
    found = parse_and_check(Source("w.rwf", text), None).diagnostics.all()
    assert [each.code for each in found] == ["RWF0007"]
