"""Errors about where a workflow continues as new, and where it creates and sets its checkpoints."""

import pytest

from raftoral import Compute, ContinueAsNew, durable
from raftoral.lint.check import check_paths
from raftoral.testing import run
from tests.lint.placement import CODE, codes

FINALLY = '\nfinally:\n    yield from Compute("free", "free")'


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("body", "is_reported"),
    [
        ("try:\n    yield from ContinueAsNew().on_newest()" + FINALLY, True),
        ("try:\n    yield from again()" + FINALLY, True),
        ("try:\n    pass\nexcept WorkflowFailed:\n    yield from again()" + FINALLY, True),
        ("last = ContinueAsNew()\ntry:\n    yield from last" + FINALLY, True),
        ("yield from Saga(again())", True),
        ("yield from Saga(kitchen())\nyield from again()", False),
        ("try:\n    yield from again()\nfinally:\n    other.clear()", False),
        ("try:\n    yield from CallWorkflow(None, child)" + FINALLY, False),
        ("try:\n    pass" + FINALLY + "\nyield from again()", False),
        ("try:\n    yield from again()  # raftoral: allow RPY29 because held" + FINALLY, False),
    ],
)
def test_continuing_as_new_inside_clean_up_or_a_saga(body, is_reported, tmp_path):
    """Helpers count, and children do not."""
    assert codes(tmp_path, body) == ["RPY29"] * is_reported


def test_a_lock_can_be_held_across_generations():
    """Only the last generation runs its `finally`, so a comment must allow it."""

    @durable
    def holder(left: int):
        try:
            if left:
                yield from ContinueAsNew(left - 1)  # raftoral: allow RPY29 because it is held on
        finally:
            yield from Compute("free", "free", left)

    assert run(holder, 2, mocks={"free": None}).calls == (("free", (0,)),)


INNER = "def inner(_=0):\n    yield from cell.set(1)\n"


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("body", "is_reported"),
    [
        ('def check(n):\n    cell.set(n)\nyield from Update("u", int, check)', True),
        ('yield from Update("u", int, handler=lambda n: cell.set(n))', True),
        (INNER + 'yield from Update("u", int, inner)', True),
        ("def forgets():\n    cell.set(1)\nforgets()", True),
        (INNER + 'yield from Race(None, inner(), Sleep("1s"))', True),
        (INNER + "yield from ForEach(None, [1], inner).limit(1)", True),
        (INNER + "both = [inner() for _ in other]\nyield from Parallel(None, *both)", True),
        ("yield from Parallel(None, advance(1, cell))", True),
        ("yield from Parallel(None, advance(1, cell=cell))", True),
        (INNER + "yield from Saga(inner())\nyield from advance(1, cell)", False),
        ('yield from cell.set((yield from Update("u", int, lambda n: cell.value)))', False),
        ('n = yield from Race(None, Sleep("1s"))\nyield from cell.set(n)', False),
        (
            'def own():\n    cell = yield from Checkpoint("c", 0)\n    yield from cell.set(1)\n'
            "yield from Parallel(None, own())",
            False,
        ),
    ],
)
def test_a_checkpoint_that_a_handler_or_another_branch_sets(body, is_reported, tmp_path):
    """It may get there through a closure or an argument."""
    assert (
        codes(tmp_path, f'cell = yield from Checkpoint("c", 0)\n{body}') == ["RPY30"] * is_reported
    )


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("body", "is_reported"),
    [
        ('yield from Race(None, work=kitchen(), late=Sleep("1h"))', True),
        ("work = kitchen()\nyield from Parallel(None, work)", True),
        ('with scope("kitchen"):\n    yield from kitchen()', True),
        ('yield from Checkpoint("state", "")', True),
        ("yield from CallWorkflow(None, child)", True),
        ("yield from Saga(kitchen())", False),
        ("yield from kitchen()\nyield from Parallel(None, kitchen())", False),
        ('yield from Checkpoint[str]("status", "")', False),
        ('yield from Checkpoint(other, "")', False),
        ("yield from other.steps()", False),
    ],
)
def test_a_searched_checkpoint_that_is_not_indexed(body, is_reported, tmp_path):
    """There is no error if code that the lint cannot read may create it."""
    assert codes(tmp_path, body, ', search=("status",)') == ["RPY31"] * is_reported


@pytest.mark.parametrize(
    ("body", "is_reported"),
    [
        ("yield from ContinueAsNew(add.value)", True),
        ("if add.value:\n    yield from add.respond()\nyield from again()", True),
        ("other.append(add)\nyield from again()", True),
        ("other.append(add)\nif not other:\n    yield from again()", False),
        ("yield from add.refuse(ValueError())\nyield from again()", False),
        ("if add.value:\n    return\nyield from add.respond()\nyield from again()", False),
    ],
)
def test_continuing_as_new_with_an_open_update(body, is_reported, tmp_path):
    """One path without a response is enough."""
    assert (
        codes(tmp_path, f'add = yield from Update("add").later()\n{body}')
        == ["RPY29"] * is_reported
    )


@pytest.mark.parametrize(
    "update",
    [
        'yield from Update("add").later()',
        '(yield from Race(None, Update("add").later(), Sleep("1h"))).value',
    ],
)
def test_a_response_that_is_not_yielded_is_an_error(update, tmp_path):
    """Its sender would wait in vain."""
    body = f"    add = {update}\n    add.respond(1)"
    (tmp_path / "app.py").write_text(CODE.format("", body))
    assert [each.code for each in check_paths([tmp_path]).reports[0].errors] == ["RPY01"]
