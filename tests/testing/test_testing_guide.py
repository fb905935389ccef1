"""The tests that docs/test/test.md and its sequel in the reference show pass as they stand there."""

from inspect import signature

import pytest

from raftoral.registry.apps import load_file
from tests.docs.check import ROOT, blocks_of


@pytest.mark.long
def test_the_tests_of_the_page_pass(tmp_path, monkeypatch):
    """The pages' blocks are one module, and each of its test functions is called."""
    monkeypatch.syspath_prepend(tmp_path)
    file = tmp_path / "testing_guide.py"
    pages = ROOT / "docs/test/test.md", ROOT / "docs/reference/test-tools.md"
    file.write_text("\n\n".join(each.text for page in pages for each in blocks_of(page)))
    tests = [test for name, test in vars(load_file(file)).items() if name.startswith("test_")]
    assert len(tests) == file.read_text().count("def test_") > 5
    for test in tests:
        test(*(tmp_path for _ in signature(test).parameters))
