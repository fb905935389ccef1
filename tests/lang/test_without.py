"""``without(m, key)`` in `.rwf`."""

import pytest

from raftoral.lang.editor.completion import Document
from raftoral.lang.render import render_all
from raftoral.testing.blocks import run_trial
from tests.lang.long_history import compiled


def passes(body, result, head=""):
    """Return whether a workflow with this body returns ``result``."""
    program = compiled(body, f'{head}\ntest "t" for w {{ expect result == {result} }}')
    return run_trial(program.tests[0], program).passed


def test_the_original_map_keeps_its_key():
    """Values are shared, so the result is a copy."""
    assert passes('let m = {a: 1, b: 2}\nreturn 10 * len(without(m, "a")) + len(m)', 12)


@pytest.mark.parametrize(
    ("head", "body"),
    [
        ("fn without(a: int, b: int) -> int { return a - b }", "return without(9, 2)"),
        ("activity without() timeout 1s idempotent", "compute without()\nreturn 7"),
        ("", "let without = 7\nreturn without"),
    ],
)
def test_a_program_keeps_its_own_meaning_of_the_name(head, body):
    """The built-in yields."""
    assert passes(body, 7, head)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ('m = without([1], "a")', "takes a map"),
        ("m = without(m, 1)", "takes string"),
        ('del m["a"]', 'm = without(m, "a")'),
        ('m = remove(m, "a")', "without(m, key)"),
        ('m = m.pop("a")', "without(m, key)"),
        ('m = {k: m[k] for k in keys(m) if k != "a"}', "no map comprehensions"),
        ('m = {"{k}": 1 for k in keys(m)}', "no map comprehensions"),
    ],
)
def test_a_mistake_leads_to_the_right_form(line, advice):
    """The habits of other languages too."""
    program = compiled(f"var m = {{a: done}}\n{line}\nreturn len(m)")
    assert advice in render_all(program.diagnostics, program.source)


def test_an_editor_offers_it():
    """Like any built-in function."""
    text = 'workflow w version 1 () -> int {\nreturn len(without({a: 1}, "a"))\n}'
    completions = Document("w.rwf", text, lambda _: None).completions(text.index("without"))
    assert "without" in [each.text for each in completions]
