"""``history_is_long()`` in `.rwf`."""

import pytest

from raftoral.lang import verify
from raftoral.lang.check import size
from raftoral.lang.editor.completion import Document
from raftoral.lang.editor.semantic_tokens import classify_tokens
from raftoral.registry.definition import rwf_definition
from raftoral.testing.world import World
from tests.lang.long_history import compiled

CHECK = "compute long = history_is_long()"


def codes(body):
    """Return the codes of the diagnostics."""
    return [each.code for each in compiled(body).diagnostics]


def loop(body):
    """Return a loop whose bound alone allows too many events."""
    return f"var n = done\nwhile n < 3000 max 30_000 {{\nn = n + 1\n{body}\n}}\nreturn n"


@pytest.mark.long
def test_a_loop_restarts_in_time_and_within_the_computed_size():
    """Each iteration has two events."""
    (unit,) = compiled(loop(f'log "a"\n{CHECK}\nif long {{ restart with (done: n) }}')).units
    world, lengths = World(definitions=[rwf_definition(unit)]), [0]
    world.settled = lambda *_: lengths.append(lengths[-1] + 1)
    world.start("w", {})
    world.run()
    assert world.result() == 3000
    assert world.events()[0].input == {"done": 2501}
    first = lengths[-1] - len(world.events())
    assert 5000 < first <= size.max_history_size(verify.decode(unit.ir).body).events < 5010


@pytest.mark.parametrize(
    ("body", "warns"),
    [
        (f"{CHECK}\nif long {{ restart with (done: n) }}", False),
        (f'{CHECK}\nif long {{ break }}\nif n == 5 {{ continue }}\nlog "a"', False),
        (f'{CHECK}\nif long {{ log "a" }}', True),
        (f"{CHECK}\nif not long {{ break }}", True),
        (f'log "a"\nif n > 5 {{ continue }}\n{CHECK}\nif long {{ break }}', True),
        (f"{CHECK}\nif long {{ if n > 5 {{ continue }}\nbreak }}", True),
    ],
)
def test_the_warning_about_size_ends_only_if_the_loop_must_stop(body, warns):
    """The first line is what the warning advises."""
    assert codes(loop(body)) == ["RWF0402"] * warns


@pytest.mark.parametrize(
    ("body", "code"),
    [
        ("if history_is_long() { return 1 }", "RWF0301"),
        ("compute history_is_long(1)", "RWF0220"),
        ("compute history_is_long() retry 3", "RWF0220"),
        ("compute x: int = history_is_long()\nlog text(x)", "RWF0210"),
    ],
)
def test_a_wrong_use_is_reported(body, code):
    """Each has one diagnostic."""
    assert codes(f"{body}\nreturn 0") == [code]


def test_it_yields_to_an_activity_of_that_name():
    """A program that already has such an activity keeps its meaning."""
    body = f"{CHECK}\nreturn if long then 1 else 0"
    (builtin,) = compiled(body).units
    (own,) = compiled(body, "activity history_is_long() -> bool timeout 1s idempotent").units
    assert (builtin.activities, len(own.activities)) == ((), 1)


def test_an_editor_offers_and_highlights_it():
    """It is highlighted as a function."""
    text = f"workflow w version 1 () -> bool {{\n{CHECK}\nreturn long\n}}"
    document, at = Document("w.rwf", text, lambda _: None), text.index("history")
    assert "history_is_long" in [each.text for each in document.completions(at)]
    (token,) = [each for each in classify_tokens(text, document.index) if each.start == at]
    assert (text[at : token.end], token.kind) == ("history_is_long", "function")
