"""Other people's JSON."""

import pytest

from raftoral.lang.compile import Source, compile_source
from raftoral.testing import run_trial
from tests.lang import documents


def compiled(body, before=""):
    """Compile a workflow with a test that expects nothing."""
    text = f'{before}\nworkflow w version 1 (j: json = 0) {{ {body} }}\ntest "t" for w {{}}'
    return compile_source(Source("w.rwf", text))


@pytest.mark.long
def test_parse_json_differs_from_python_only_by_its_limits():
    """Accepted and refused documents are both common."""
    assert 500 < sum(map(documents.check, range(3000))) < 2500


@pytest.mark.parametrize("name", ["parse_json", "format_json", "url_encode", "real"])
def test_a_new_word_is_still_a_name(name):
    """The file's own function wins."""
    body = f'var {name} = {name}(1) {name} = {name} + 1 require {name} == 2 else "no" log {name}'
    program = compiled(body, f"fn {name}(n: int) -> int {{ return n }}")
    assert run_trial(program.tests[0], program).passed


@pytest.mark.long
def test_parsing_costs_what_it_reads():
    """So does a text that turns out to be invalid."""
    body = """let s = join(["12345678" for _i in range(8000)], ",")
        for _i in range(%d) { try { log parse_json(s) } catch {} }"""
    few, many = (compiled(body % times) for times in (100, 1000))
    assert run_trial(few.tests[0], few).passed
    assert "FuelExhausted" in str(run_trial(many.tests[0], many).wrong)


def test_a_comprehension_builds_json_of_mixed_types():
    """Wherever `json` or a list of it is expected."""
    items = '[{a: i, b: "x"} for i in range(2)]'
    program = compiled(
        f'let v: list<json> = {items} require format_json({{k: {items}}}) == format_json({{k: v}}) else "no"'
    )
    assert run_trial(program.tests[0], program).passed
