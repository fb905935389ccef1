"""Lays out the diagram of a workflow: converts its nodes to sized figures, from the innermost outwards.

Each function computes a figure's size from those of its parts, and returns it with a ``paint`` function, which draws it
later at a given top left corner. Lengths are in pixels, and the small numbers are margins and the offsets of baselines.
The font is monospaced, so text does not need to be measured.

Each figure has a vertical axis, along which control enters at the top and exits at the bottom. The main path runs
straight down the axis; other branches go to the right and rejoin it. A *flow* is a sequence of nodes, and a *lane* is
one branch of a `parallel` or `race`.

A web page highlights the path that a run has taken. For that, each shape and line gets a *place*, a condition on the
run: "12:3 -14:5" holds if the run has reached the statement at line 12, column 3, but not that at 14:5. While painting,
``canvas.needs`` is the place of the lines being drawn, and ``canvas.then`` the place of the next figure.
``canvas.leaves(place)`` sets ``needs`` to both ``place`` and ``then``, for a line that leads out of a branch.

Strings such as "small undo" are CSS classes. A *kicker* is the keyword in a box, and "back" makes a line dotted.
"""

from __future__ import annotations

import textwrap
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, TypeAlias, assert_never

from raftoral.lang.graph.flow import (
    Branch,
    Choice,
    End,
    Flow,
    Frame,
    Guard,
    Lanes,
    Node,
    Step,
    always_exits,
    may_give,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.lang.graph.svg import Canvas

CHAR_WIDTH: Final = 7.25
"""The width of a character at 12 px."""
SMALL_CHAR_WIDTH: Final = 6.65
"""The width of a character at 11 px."""
GAP: Final = 26
"""The vertical gap between two figures, which leaves space for an arrow."""
SIDE_GAP: Final = 34
"""The horizontal gap between two branches."""
LINE_HEIGHT: Final = 17
LINE_CHARS_MAX: Final = 46
LINES_MAX: Final = 4

Paint: TypeAlias = "Callable[[Canvas, float, float], None]"


@dataclass(frozen=True, slots=True)
class Figure:
    """A laid-out node. ``axis`` is measured from its left edge; ``ends`` means that it has no exit at the bottom."""

    width: float
    height: float
    axis: float
    ends: bool
    paint: Paint
    framed: bool = False
    """Whether the incoming line continues inside, to the first figure in the frame."""
    always: bool = False
    """Whether the figure is reached regardless of how the previous one ends."""
    place: str = ""
    """The condition under which a run has reached the figure, such as ``line:column`` of its statement."""


def truncate(text: str, limit: int = LINE_CHARS_MAX) -> str:
    """Truncate a string to ``limit`` characters, with an ellipsis."""
    return text if len(text) <= limit else f"{text[: limit - 1]}…"


def wrap(text: str, limit: int = LINE_CHARS_MAX) -> list[str]:
    """Wrap a string to at most `LINES_MAX` lines."""
    lines = textwrap.wrap(text, limit, subsequent_indent="  ", break_on_hyphens=False) or [""]
    if len(lines) > LINES_MAX:
        lines = [
            *lines[: LINES_MAX - 1],
            # The padding makes `truncate` add its ellipsis.
            truncate(lines[LINES_MAX - 1] + " " * limit, limit).rstrip(),
        ]
    return lines


def sequence(flow: Flow) -> Figure:
    """Stack the figures of a flow vertically, with arrows between them."""
    return _stack([_figure(node) for node in flow], ends=always_exits(flow))


def _stack(figures: list[Figure], *, ends: bool) -> Figure:
    """Stack figures on a common axis. ``ends`` is whether the result has no exit at the bottom."""
    if not figures:
        return Figure(width=0, height=0, axis=0, ends=False, paint=lambda canvas, x, y: None)
    axis = max(figure.axis for figure in figures)
    right = max(figure.width - figure.axis for figure in figures)
    height = sum(figure.height for figure in figures) + GAP * (len(figures) - 1)

    def paint(canvas: Canvas, x: float, y: float) -> None:
        # What follows each figure: the next one, and after the last whatever follows the whole stack.
        next_places = [*(figure.place for figure in figures[1:]), canvas.then]
        for number, figure in enumerate(figures):
            canvas.needs, canvas.then = figure.place, next_places[number]
            if number and not figures[number - 1].ends:
                _edge_to(canvas, figure)([(x + axis, y - GAP), (x + axis, y)])
            # The previous figure has no exit, as when a `try` always returns. Its `finally` runs all the same, and gets
            # a dotted line.
            elif figure.always:
                canvas.line([(x + axis, y - GAP), (x + axis, y)], "back")
            figure.paint(canvas, x + axis - figure.axis, y)
            y += figure.height + GAP

    return Figure(axis + right, height, axis, ends, paint, framed=figures[0].framed)


def _edge_to(canvas: Canvas, figure: Figure) -> Callable[[list[tuple[float, float]]], None]:
    """Return the function that draws the edge into a figure. A frame draws the arrowhead itself, inside."""
    return canvas.line if figure.framed else canvas.arrow


def _figure(node: Node) -> Figure:
    return replace(_lay_out(node), place=node.place)


def _tag(figure: Figure, place: str, kind: str) -> Figure:
    """Tag a figure with its place, so that a web page can find it."""

    def paint(canvas: Canvas, x: float, y: float) -> None:
        with canvas.node(place, kind):
            figure.paint(canvas, x, y)

    return replace(figure, paint=paint, place=place)


def _lay_out(node: Node) -> Figure:
    match node:
        case Step():
            return _tag(_step(node), node.place, "step")
        case End():
            return _tag(_end(node), node.place, f"stop {node.kind}")
        case Choice():
            return _choice(node)
        case Frame():
            return _frame(node)
        case Lanes():
            return _lanes(node)
        case Guard():
            return _guard(node)
        case _:
            assert_never(node)


# ------------------------------------------------------------------ boxes
def _step(step: Step) -> Figure:
    """Return a box with a coloured edge that shows a step's kind and text, with its clauses below."""
    plain = step.kind == "let"  # A mere variable is drawn faintly, and without a keyword.
    keyword = "" if plain else step.kind
    indent = len(keyword) * SMALL_CHAR_WIDTH + 10 if keyword else 0
    text = wrap(step.text)
    # The clauses, such as a timeout, are in smaller type. So is the step that would undo this one.
    small = [line for row in step.clauses for line in wrap(row, LINE_CHARS_MAX + 6)]
    undo = f"compensated by {step.undo}" if step.undo else ""
    small += [undo] if undo else []
    widths = [indent + len(row) * CHAR_WIDTH for row in text]
    widths += [len(row) * SMALL_CHAR_WIDTH for row in small]
    width = max([*widths, 90]) + 30
    height = 13 + LINE_HEIGHT * (len(text) + len(small))

    def paint(canvas: Canvas, x: float, y: float) -> None:
        canvas.box(x, y, width, height, f"step {step.kind}", hint=f"{step.kind} {step.text}")
        if keyword:
            canvas.text(x + 16, y + 19.5, keyword, f"kicker {step.kind}")
        y += 19.5
        for row in text:
            canvas.text(x + 16 + indent, y, row, "faint code" if plain else "code")
            y += LINE_HEIGHT
        for row in small:
            canvas.text(x + 16, y, row, "small undo" if row is undo else "small")
            y += LINE_HEIGHT

    return Figure(width, height, width / 2, ends=False, paint=paint)


def _end(end: End) -> Figure:
    """Return the rounded box of a statement that exits, such as `return`."""
    text = wrap(f"{end.kind} {end.text}".strip())
    width = max(len(line) for line in text) * CHAR_WIDTH + 36
    height = 11 + LINE_HEIGHT * len(text)

    def paint(canvas: Canvas, x: float, y: float) -> None:
        hint = f"{end.kind} {end.text}"
        canvas.pill(x, y, width, height, f"end {end.kind}", hint=hint, radius=14)
        for number, line in enumerate(text):
            text_x = x + width / 2 if len(text) == 1 else x + 18
            style = "code middle" if len(text) == 1 else "code"
            canvas.text(text_x, y + 18.5 + LINE_HEIGHT * number, line, style)

    return Figure(width, height, width / 2, ends=True, paint=paint)


def _head(label: str, style: str) -> Figure:
    """Return the small label at the top of a lane or an error handler."""
    text = truncate(label, 40)
    width = len(text) * SMALL_CHAR_WIDTH + 24

    def paint(canvas: Canvas, x: float, y: float) -> None:
        canvas.pill(x, y, width, 24, f"head {style}", hint=label)
        canvas.text(x + width / 2, y + 16, text, "small-code middle")

    return Figure(width, 24, width / 2, ends=False, paint=paint)


# ------------------------------------------------------------------ choices
def _diamond(choice: Choice) -> Figure:
    """Return the head of a choice: a diamond for a condition, or a box for an `await` with a timeout."""
    text = truncate(choice.text, 44)
    keyword = "await " if choice.waits else ""
    inner = len(text) * CHAR_WIDTH + len(keyword) * SMALL_CHAR_WIDTH
    # A diamond is narrower above and below its middle, so it must be wider than its text.
    width, height = max(inner / 0.72 + 16, 110), 50.0
    if choice.waits:
        width, height = inner + 44, 32.0

    def paint(canvas: Canvas, x: float, y: float) -> None:
        hint = f"{keyword}{choice.text}"
        if choice.waits:
            canvas.box(x, y, width, height, "step await", hint=hint)
            canvas.text(x + 18, y + 20.5, "await", "kicker await")
            canvas.text(x + 18 + len(keyword) * SMALL_CHAR_WIDTH + 3, y + 20.5, text, "code")
        else:
            canvas.diamond(x, y, width, height, hint=hint)
            canvas.text(x + width / 2, y + height / 2 + 4, text, "code middle")

    return Figure(width, height, width / 2, ends=False, paint=paint)


def _main_branch(branches: list[Branch]) -> Branch:
    """Return the first branch after which the workflow continues, preferably one with steps; or else the first."""
    continuing = [branch for branch in branches if not always_exits(branch.flow)]
    with_steps = [branch for branch in continuing if branch.flow]
    return (with_steps or continuing or branches)[0]


def _side_axes(
    sides: list[Figure], labels: list[str], next_left: float, edge_start: float
) -> tuple[list[float], float]:
    """Return the x of each side branch's axis, and the width of the whole choice.

    One horizontal edge leaves the head's right tip, and turns down into each branch::

        <head>---label---+---label---+
           |             |           |
          main         side        side

    A branch must start at or after ``next_left``, to clear the previous one. Its axis must also be far enough from
    ``edge_start``, the tip or the previous turn, for its label to fit.
    """
    centres: list[float] = []
    for side, label in zip(sides, labels, strict=True):
        label_width = len(label) * SMALL_CHAR_WIDTH + 22
        centre = max(next_left + side.axis, edge_start + label_width)
        centres.append(centre)
        edge_start = centre
        next_left = max(centre + side.width - side.axis + SIDE_GAP, centre + 12)
    return centres, max(next_left - SIDE_GAP, edge_start + 4)


def _choice(choice: Choice) -> Figure:
    """Return a diamond with the main branch straight below it, and the other branches to its right."""
    head = _tag(_diamond(choice), choice.place, "step" if choice.waits else "test")
    branches = list(choice.branches)
    straight = _main_branch(branches)
    aside = [branch for branch in branches if branch is not straight]
    main = sequence(straight.flow)
    sides = [sequence(branch.flow) for branch in aside]
    # The distance from the head down to the branches. An empty main branch needs no room for an arrow.
    drop = GAP + 8 if main.height else 14

    axis = max(head.axis, main.axis)
    # The width that the head, the main branch and its label take to the right of the axis.
    inside = max(
        head.width - head.axis, main.width - main.axis, len(straight.label) * SMALL_CHAR_WIDTH + 10
    )
    labels = [truncate(branch.label, 30) for branch in aside]
    centres, width = _side_axes(
        sides, labels, axis + inside + SIDE_GAP, axis + head.width - head.axis
    )
    tallest = max([main.height, *(side.height for side in sides)])
    ends = all(always_exits(branch.flow) for branch in branches)
    # If any branch continues, 16 more pixels make room for the lines that rejoin the axis.
    height = head.height + drop + tallest + (0 if ends else 16)

    def paint(canvas: Canvas, x: float, y: float) -> None:
        # An empty branch, such as a missing `else`, has no statement that a run could reach. The run has taken it if it
        # reached the choice and what follows the choice, but none of the other branches.
        not_taken = (f"-{branch.place}" for branch in branches if branch.place)
        empty_place = " ".join([choice.place, canvas.then, *not_taken])
        paint_main(canvas, x, y, straight.place or empty_place)
        paint_sides(canvas, x, y, empty_place)

    def paint_main(canvas: Canvas, x: float, y: float, place: str) -> None:
        """Draw the head and the main branch, whose place is ``place``."""
        middle = x + axis
        canvas.needs = place
        head.paint(canvas, middle - head.axis, y)
        top = y + head.height
        under = top + drop + main.height
        if main.height:
            _edge_to(canvas, main)([(middle, top), (middle, top + drop)])
        else:
            canvas.line([(middle, top), (middle, under)])
        canvas.text(middle + 6, top + 13, truncate(straight.label, 30), "label")
        main.paint(canvas, middle - main.axis, top + drop)
        if not always_exits(straight.flow):
            canvas.leaves(place)
            canvas.line([(middle, under), (middle, y + height)])

    def paint_sides(canvas: Canvas, x: float, y: float, empty_place: str) -> None:
        """Draw the other branches, and lead those that continue back to the axis."""
        middle, top = x + axis, y + head.height
        tip_y, rejoin_y = y + head.height / 2, y + height - 8
        tip = (middle + head.width - head.axis, tip_y)
        for branch, side, offset, label in zip(aside, sides, centres, labels, strict=True):
            centre, place = x + offset, branch.place or empty_place
            turn = (centre, tip_y)
            canvas.needs = place
            canvas.text(centre - 9, tip_y - 6, label, "label right")
            if side.height:
                _edge_to(canvas, side)([tip, turn, (centre, top + drop)])
                side.paint(canvas, centre - side.axis, top + drop)
            if not always_exits(branch.flow):
                canvas.leaves(place)
                # The line back starts below the branch. An empty branch is only a line, which starts at the head's tip.
                start = [(centre, top + drop + side.height)] if side.height else [tip, turn]
                canvas.line([*start, (centre, rejoin_y), (middle, rejoin_y)])
        if not ends and any(not always_exits(branch.flow) for branch in aside):
            canvas.dot(middle, rejoin_y)

    return Figure(width, height, axis, ends, paint)


# ------------------------------------------------------------------ frames
def _add_frame(inner: Figure, title: str, style: str, place: str, *, back: bool = False) -> Figure:
    """Put a figure in a titled frame. ``back`` adds the edge that loops back to its top."""
    text = truncate(title, 64)
    # The edge that loops back runs up the left side, and needs a wider margin there.
    left = 30 if back else 18
    width = max(inner.width + left + 18, len(text) * SMALL_CHAR_WIDTH + 40)
    # If the title makes the frame wider than its content needs, the content is centred.
    is_title_wider = inner.width + left + 18 < width
    shift = max(left, (width - inner.width) / 2) if is_title_wider else left
    head, tail = 40.0, 22.0 if back else 18.0
    height = head + inner.height + tail

    def paint(canvas: Canvas, x: float, y: float) -> None:
        canvas.frame(x, y, width, height, style, place)
        canvas.text(x + 14, y + 17, text, f"title {style}")
        middle, top, bottom = x + shift + inner.axis, y + head, y + head + inner.height
        _edge_to(canvas, inner)([(middle, y), (middle, top)])
        inner.paint(canvas, x + shift, top)
        if back:
            points = [(middle, bottom), (middle, bottom + 11), (x + 13, bottom + 11)]
            canvas.arrow([*points, (x + 13, y + 28), (middle, y + 28)], "back")

    # A frame that loops back is left at the bottom once the loop is over.
    ends = inner.ends and not back
    return Figure(width, height, shift + inner.axis, ends, paint, framed=True)


def _frame(frame: Frame) -> Figure:
    """Return a block, such as a loop, in a titled frame. An empty block shows the word `nothing`."""
    inner = sequence(frame.flow)
    if not frame.flow:
        inner = _step(Step("let", "nothing"))
    loop = frame.kind == "loop"
    # A `finally` has the place of its `try`, which has its own frame.
    place = "" if frame.kind == "finally" else frame.place
    figure = _add_frame(inner, frame.text, frame.kind, place, back=loop and not inner.ends)
    # The run may go on below these even if the body exits: a loop may have no iteration, and a `return` in a Python
    # helper only ends that helper. A "fan" is a parallel `for`.
    if frame.kind in ("loop", "fan", "helper"):
        figure = replace(figure, ends=False)
    if frame.kind == "finally":
        figure = replace(figure, always=True)
    if frame.kind != "fan":
        return figure

    def paint(canvas: Canvas, x: float, y: float) -> None:
        for shift in (10, 5):  # Stacked frames suggest the other iterations.
            canvas.frame(x + shift, y + shift, figure.width, figure.height, "fan behind")
        figure.paint(canvas, x, y)

    return replace(figure, width=figure.width + 10, height=figure.height + 10, paint=paint)


def _lanes(lanes: Lanes) -> Figure:
    """Return lanes side by side between two bars."""
    columns = [_lane(branch, lanes.place) for branch in lanes.lanes]
    may_give_each = [may_give(branch.flow) for branch in lanes.lanes]
    tall = max(lane_figure.height for lane_figure in columns)
    wide = sum(lane_figure.width for lane_figure in columns) + 14 * (len(columns) - 1)
    text = truncate(f"{lanes.kind}: {lanes.text}", 64)
    # The title must fit left of the incoming line, which is in the middle.
    width = max(wide, 2 * (len(text) * SMALL_CHAR_WIDTH + 14))
    # The room for the title, and the gap between a bar and the lanes. A bar is 6 high.
    head, pad = 26.0, 12.0
    height = head + 6 + pad + tall + pad + 6

    def paint(canvas: Canvas, x: float, y: float) -> None:
        canvas.text(x + 2, y + 17, text, f"title {lanes.kind}")
        canvas.bar(x, y + head, width, lanes.kind)
        canvas.arrow([(x + width / 2, y), (x + width / 2, y + head)])
        left, top = x + (width - wide) / 2, y + head + 6 + pad
        for column, has_give in zip(columns, may_give_each, strict=True):
            canvas.frame(left, top, column.width, tall, f"lane {lanes.kind}", lanes.place)
            middle, canvas.needs = left + column.axis, lanes.place
            canvas.arrow([(middle, top - pad), (middle, top + 10)])
            column.paint(canvas, left, top)
            if has_give or not column.ends:
                canvas.leaves(column.place)
                # The statement `give` ends a lane with a value, and so leads to the lower bar from anywhere in the
                # lane. If the lane has no exit at the bottom, the arrow therefore starts at its frame.
                start = top + (tall if column.ends else column.height - 10)
                canvas.arrow([(middle, start), (middle, top + tall + pad)])
            left += column.width + 14
        canvas.bar(x, y + height - 6, width, lanes.kind)

    return Figure(width, height, width / 2, ends=False, paint=paint, framed=True)


def _lane(branch: Branch, around: str) -> Figure:
    """Return one lane: its label above its steps. ``around`` is the place of the enclosing statement."""
    # A lane such as `on approve` or `after 1h` begins with a wait, so its label is tagged as a step.
    is_wait = branch.label.startswith(("on ", "after "))
    kind = "step arm" if is_wait else "test"
    figures = [
        _tag(_head(branch.label, "lane"), around, kind),
        *(_figure(node) for node in branch.flow),
    ]
    inner = _stack(figures, ends=always_exits(branch.flow))
    return Figure(
        inner.width + 24,
        inner.height + 20,
        inner.axis + 12,
        inner.ends,
        lambda canvas, x, y: inner.paint(canvas, x + 12, y + 10),
        place=branch.place,
    )


def _guard(guard: Guard) -> Figure:
    """Return a framed `try` block, with its error handlers to the right."""
    body = _add_frame(sequence(guard.flow), "try", "try", guard.place)
    catches = []
    for branch in guard.catches:
        figures = [
            _tag(_head(branch.label, "catch"), branch.place, "test"),
            *(_figure(node) for node in branch.flow),
        ]
        catches.append(_stack(figures, ends=always_exits(branch.flow)))
    lefts = []
    next_left = body.width + SIDE_GAP + 10
    for handler in catches:
        lefts.append(next_left)
        next_left += handler.width + SIDE_GAP
    # The handlers start this far below the top, under the error edges that lead to them.
    drop = 44.0
    ends = body.ends and all(handler.ends for handler in catches)
    tallest = max([body.height, *(drop + handler.height for handler in catches)])
    height = tallest + (0 if ends else 18)

    def paint(canvas: Canvas, x: float, y: float) -> None:
        body.paint(canvas, x, y)
        middle = x + body.axis
        if not body.ends:
            canvas.leaves(guard.place)
            canvas.line([(middle, y + body.height), (middle, y + height)])
        for branch, handler, left in zip(guard.catches, catches, lefts, strict=True):
            centre, canvas.needs = x + left + handler.axis, branch.place
            canvas.arrow([(x + body.width, y + 20), (centre, y + 20), (centre, y + drop)], "error")
            handler.paint(canvas, x + left, y + drop)
            if not handler.ends:
                canvas.leaves(branch.place)
                under = y + height - 8
                canvas.line([(centre, y + drop + handler.height), (centre, under), (middle, under)])
                canvas.dot(middle, under)

    return Figure(next_left - SIDE_GAP, height, body.axis, ends, paint, framed=True)
