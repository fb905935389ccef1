"""A long expression does not stall the lint, which every node runs at its start."""

import pytest

from raftoral.lint.kinds import Names
from tests.lint.advice import flow, lint

LINKS = 40
BUDGET = 100 * LINKS**2


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("start", "link", "end", "codes"),
    [
        ("return text", ".replace('a', 'b')", "", []),
        ("return text", ".rows.update(a=1)", "", []),
        ("yield from Compute('a', send, text)", ".retry(3)", "", []),
        ("return (folder", " / 'a'", ").exists()", ["RPY38"]),
        ("return folder", ".parent", ".exists()", ["RPY38"]),
        ("return folder", ".joinpath('a')", ".exists()", ["RPY38"]),
    ],
)
def test_the_cost_of_a_chain_is_not_exponential(start, link, end, codes, tmp_path, monkeypatch):
    """Each link needs the kind of the one before it several times."""
    budget, kind = iter(range(1, BUDGET)), Names.kind

    def counted(names, node):
        assert next(budget, None), "too many inferences"
        return kind(names, node)

    monkeypatch.setattr(Names, "kind", counted)
    code = flow(start + link * LINKS + end).replace("w(text)", "w(text, folder: Path)")
    found = lint(tmp_path / "chain.py", f"from pathlib import Path\n{code}")
    assert [each.code for each in found] == codes
