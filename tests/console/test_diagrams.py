"""Which helpers of a Python workflow a diagram opens, and what it shows of them."""

from functools import partial
from types import FunctionType

from raftoral.lang.graph.flow import simplify
from raftoral.lang.graph.python import PLACES_MAX, Function, PythonDiagram
from raftoral.lang.graph.svg import Canvas, paint_diagram
from raftoral_repl.callees import step_name
from tests.repl import club


def draw(main, **helpers):
    """Return the diagram and the picture of functions with these bodies, each in a file of its own."""

    def function(name):
        body = {"main": main, **helpers}.get(name)
        return body and Function(name, 1, f"def {name}():\n {body}", function)

    diagram = PythonDiagram(function("main"))
    return diagram, paint_diagram(Canvas(for_page=True), simplify(diagram.flow), "w", "")


def test_a_helper_shows_the_names_of_its_steps_and_none_of_its_expressions():
    """Its source needs the scope `operate`, and the picture only `read`."""
    statements = [
        "if key == 'secret': return 'secret'",
        "for each in ['secret']: yield from Compute('a', 'bank.charge', 'secret')",
        "while key != 'secret': yield from TABLE['secret']()",
        "match key:\n  case 'secret': raise Refused('secret')",
        "yield from update.respond('secret')",
        "yield from RunRef(f'secret{key}').cancel()",
        "yield from ForEach('k', ['secret'], lambda each: unknown('secret'))",
    ]
    _, picture = draw(
        "yield from Saga(pay())\n yield from Sleep('later')", pay="\n ".join(statements)
    )
    assert "secret" not in picture
    assert all(each in picture for each in ("saga", "bank.charge", "Refused", "later"))


def test_each_branch_of_a_group_has_a_lane():
    """That includes plain steps beside a helper, and the items of a comprehension."""
    branches = (
        "Compute('a', 'sky.read'), cool(), *[Sleep(each) for each in delays], late=Saga(cool())"
    )
    diagram, picture = draw(f"yield from Parallel('p', {branches})", cool="yield from Log('cold')")
    lanes = diagram.flow[0].flow[1].lanes
    assert [each.label for each in lanes] == ["branch 1", "cool", "each item", "late"]
    assert all(each in picture for each in ("sky.read", "saga"))


def test_recursive_and_exponential_calls_end():
    """A function that the workflow defines is opened too."""
    diagram, _ = draw("def again():\n  yield from again()\n yield from again()")
    assert [*diagram.places.values()] == ["2:0", "4:0", "4:2"]
    twice = {f"f{n}": f"yield from f{n + 1}()\n yield from f{n + 1}()" for n in range(20)}
    assert len(draw("yield from f0()", **twice)[0].places) < 2 * PLACES_MAX


def test_a_loop_without_steps_is_not_drawn():
    """Such as a sum."""
    assert "items" not in draw("for each in items: total += each\n yield from Sleep('s')")[1]


def test_a_step_has_the_name_of_its_activity():
    """The rest of the page uses that name too."""
    source = "def main():\n yield from Compute('c', acts.charge)\n yield from Compute('d', other)"
    caller = FunctionType(draw.__code__, {"acts": club})
    flow = PythonDiagram(Function("main", 1, source, step_name=partial(step_name, caller))).flow
    assert [each.text for each in flow] == ["club.charge", "other"]
