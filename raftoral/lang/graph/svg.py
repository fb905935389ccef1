"""Render a workflow as a self-contained SVG file, without external fonts, scripts or styles.

Colours follow the viewer's light or dark setting. Every shape has its full text as a tooltip.

`figures` computes the layout of the workflow's *flow*, its sequence of steps and choices, and draws it on the `Canvas`
that is defined here. A ``style`` is a list of CSS classes, and lengths are in pixels.

A web page can highlight the path that a run has taken. For that, elements carry a *place* in the attribute ``data-at``.
The place ``12:5`` means "the run has reached the statement at line 12, column 5". It may have several terms, such as
``12:5 13:5``, which must all hold.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Final
from xml.sax.saxutils import escape, quoteattr

from raftoral.lang.graph.figures import CHAR_WIDTH, SMALL_CHAR_WIDTH, Figure, sequence, truncate
from raftoral.lang.graph.flow import Flow, always_exits, flow_of, heading
from raftoral.replay.display.text import visible

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.lang import ast
    from raftoral.lang.source import Source

MARGIN: Final = 24

# The colour of each kind of step, for the light and the dark theme.
_COLOURS: Final = {
    "compute": ("#1f6feb", "#6cb0ff"),
    "checkpoint": ("#8250df", "#b88cff"),
    "await": ("#9a6700", "#e3b341"),
    "sleep": ("#9a6700", "#e3b341"),
    "approval": ("#9a6700", "#e3b341"),
    "callback": ("#9a6700", "#e3b341"),
    "call": ("#0f7b83", "#56c8d0"),
    "start": ("#0f7b83", "#56c8d0"),
    "send": ("#0f7b83", "#56c8d0"),
    "cancel": ("#0f7b83", "#56c8d0"),
    "subscribe": ("#0f7b83", "#56c8d0"),
    "unsubscribe": ("#0f7b83", "#56c8d0"),
    "answer": ("#9a6700", "#e3b341"),
    "log": ("#6e7781", "#9aa4ae"),
    "give": ("#1a7f37", "#57c76f"),
    "undo": ("#bc4c00", "#f0883e"),
    "return": ("#1a7f37", "#57c76f"),
    "fail": ("#cf222e", "#ff7b72"),
    "restart": ("#8250df", "#b88cff"),
    "break": ("#6e7781", "#9aa4ae"),
    "continue": ("#6e7781", "#9aa4ae"),
    "let": ("#afb8c1", "#484f58"),
    "choice": ("#57606a", "#9aa4ae"),
    "loop": ("#57606a", "#9aa4ae"),
    "fan": ("#1f6feb", "#6cb0ff"),
    "parallel": ("#1f6feb", "#6cb0ff"),
    "race": ("#9a6700", "#e3b341"),
    "saga": ("#bc4c00", "#f0883e"),
    "try": ("#cf222e", "#ff7b72"),
    "finally": ("#57606a", "#9aa4ae"),
}

_STYLE: Final = """
.paper{fill:#ffffff}
text{font-family:ui-monospace,SFMono-Regular,Menlo,Consolas,"DejaVu Sans Mono",monospace;\
font-size:12px;fill:#1f2328;white-space:pre}
.name{font-weight:bold;font-size:14px}
.faint,.small,.label{fill:#59636e}
.small,.small-code,.label,.kicker,.title{font-size:11px}
.kicker,.title{font-weight:bold}
.middle{text-anchor:middle}
.right{text-anchor:end}
.box{fill:#ffffff;stroke:#d1d9e0}
.box.let{fill:none;stroke-dasharray:2 3}
.pill{fill:#ffffff;stroke-width:1.5}
.head{fill:#f6f8fa;stroke:#d1d9e0}
.line{fill:none;stroke:#818b98;stroke-width:1.4;stroke-linejoin:round}
.tip,.dot{fill:#818b98}
.frame{fill:#818b98;fill-opacity:.05;stroke-opacity:.55;stroke-width:1.2}
.frame.loop,.frame.saga{stroke-dasharray:6 4}
.frame.lane{stroke-opacity:.25}
.frame.fan{fill:#fafbfc;fill-opacity:1}
.frame.behind{stroke-opacity:.35}
.title,.label{paint-order:stroke;stroke:#ffffff;stroke-width:5px;stroke-linejoin:round}
.error{stroke:#cf222e;stroke-dasharray:5 4}
.error-tip{fill:#cf222e}
.back{stroke-dasharray:2 3}
@media (prefers-color-scheme:dark){
.paper{fill:#0d1117}
text{fill:#e6edf3}
.faint,.small,.label{fill:#9aa4ae}
.box,.pill{fill:#161b22}
.box{stroke:#3d444d}
.head{fill:#212830;stroke:#3d444d}
.frame.fan{fill:#11161d}
.title,.label{stroke:#0d1117}
.error{stroke:#ff7b72}
.error-tip{fill:#ff7b72}
}
"""


def _colours() -> str:
    """Return the CSS rules that colour each kind of step, for both themes."""
    light: list[str] = []
    dark: list[str] = []
    for kind, (on_light, on_dark) in _COLOURS.items():
        for rules, colour in ((light, on_light), (dark, on_dark)):
            rules.append(
                f".edge.{kind},.bar.{kind},text.{kind}{{fill:{colour}}}"
                f".pill.{kind},.diamond.{kind},.frame.{kind}{{stroke:{colour}}}"
            )
    lines = ["\n".join(light), "@media (prefers-color-scheme:dark){", "\n".join(dark), "}"]
    return "\n".join(lines)


class Canvas:
    """Collects SVG elements in three layers: frames at the bottom, then lines, then all other shapes."""

    def __init__(self, *, for_page: bool = False) -> None:
        """With ``for_page``, elements are tagged with their places and the style sheet is omitted."""
        self._for_page = for_page
        self.needs = ""
        """The place of the lines that are drawn next: what a run must have reached to have taken them."""
        self.then = "end"
        """The place that follows the figure being drawn."""
        self._frames: list[str] = []
        self._lines: list[str] = []
        self._shapes: list[str] = []

    def svg(self, width: float, height: float, title: str) -> str:
        """Return the SVG document."""
        w, h = f"{width:.0f}", f"{height:.0f}"
        return "\n".join(
            [
                f'<svg xmlns="http://www.w3.org/2000/svg" width="{w}" height="{h}" '
                f'viewBox="0 0 {w} {h}" role="img">',
                f"<title>{_escape(title)}</title>",
                "" if self._for_page else f"<style>{escape(_STYLE)}{escape(_colours())}</style>",
                '<defs><marker id="tip" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="7" '
                'markerHeight="7" orient="auto"><path class="tip" d="M0 0L8 4L0 8z"/></marker>'
                '<marker id="error-tip" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="7" '
                'markerHeight="7" orient="auto"><path class="error-tip" d="M0 0L8 4L0 8z"/>'
                "</marker></defs>",
                f'<rect class="paper" width="{w}" height="{h}"/>',
                *self._frames,
                *self._lines,
                *self._shapes,
                "</svg>",
                "",
            ]
        )

    def leaves(self, place: str) -> None:
        """Mark the next lines as leading from ``place`` to whatever follows."""
        self.needs = f"{place} {self.then}"

    @contextmanager
    def node(self, place: str, kind: str) -> Iterator[None]:
        """Group the shapes of one statement, if the diagram is for a web page."""
        if self._for_page:
            self._shapes.append(f'<g class="n {kind}" data-at="{place}">')
        yield
        if self._for_page:
            self._shapes.append("</g>")

    def _shape(self, words: str, hint: str = "") -> None:
        """Add an element. ``words`` is its tag name with its attributes, and ``hint`` its tooltip."""
        title = f"<title>{_escape(hint)}</title>" if hint else ""
        name = words.split(" ", 1)[0]
        self._shapes.append(f"<{words}>{title}</{name}>" if title else f"<{words}/>")

    def text(self, x: float, y: float, words: str, style: str) -> None:
        """Draw one line of text. ``y`` is its baseline."""
        classes = quoteattr(style)
        self._shapes.append(
            f'<text x="{x:.1f}" y="{y:.1f}" class={classes}>{_escape(words)}</text>'
        )

    def box(self, x: float, y: float, w: float, h: float, style: str, *, hint: str) -> None:
        """Draw a box with a coloured left edge."""
        kind = style.split()[-1]
        self._shape(
            f'rect x="{x:.1f}" y="{y:.1f}" width="{w:.1f}" height="{h:.1f}" '
            f'rx="6" class="box {kind}"',
            hint,
        )
        # A mere variable gets no coloured edge.
        if kind != "let":
            self._shape(
                f'rect x="{x:.1f}" y="{y:.1f}" width="6" height="{h:.1f}" '
                f'rx="3" class="edge {kind}"'
            )

    def pill(
        self, x: float, y: float, w: float, h: float, style: str, *, hint: str, radius: float = 25
    ) -> None:
        """Draw a box with round ends."""
        self._shape(
            f'rect x="{x:.1f}" y="{y:.1f}" width="{w:.1f}" height="{h:.1f}" '
            f'rx="{min(radius, h / 2):.1f}" class="pill {style}"',
            hint,
        )

    def diamond(self, x: float, y: float, w: float, h: float, *, hint: str) -> None:
        """Draw a diamond."""
        points = [(x, y + h / 2), (x + w / 2, y), (x + w, y + h / 2), (x + w / 2, y + h)]
        at = " ".join(f"{a:.1f},{b:.1f}" for a, b in points)
        self._shape(f'polygon points="{at}" class="box diamond choice"', hint)

    def frame(self, x: float, y: float, w: float, h: float, style: str, place: str = "") -> None:
        """Draw a frame. A page can find it by the ``place`` of its statement, as ``data-frame``."""
        at = f' data-frame="{place}"' if self._for_page and place else ""
        self._frames.append(
            f'<rect x="{x:.1f}" y="{y:.1f}" width="{w:.1f}" height="{h:.1f}" '
            f'rx="8" class="frame {style}"{at}/>'
        )

    def bar(self, x: float, y: float, w: float, style: str) -> None:
        """Draw the bar where concurrent branches fork or join."""
        self._shape(
            f'rect x="{x:.1f}" y="{y:.1f}" width="{w:.1f}" height="6" rx="3" class="bar {style}"'
        )

    def dot(self, x: float, y: float) -> None:
        """Draw the dot where branches join."""
        self._shape(f'circle cx="{x:.1f}" cy="{y:.1f}" r="2.6" class="dot"')

    def line(self, points: Sequence[tuple[float, float]], style: str = "", tip: str = "") -> None:
        """Draw a line through points, with rounded corners. ``tip`` is the attribute for an arrowhead, if any."""
        at = f' data-at="{self.needs}"' if self._for_page else ""
        self._lines.append(f'<path d="{_path(points)}" class="line {style}"{tip}{at}/>')

    def arrow(self, points: Sequence[tuple[float, float]], style: str = "") -> None:
        """Draw a line with an arrowhead."""
        tip = "error-tip" if style == "error" else "tip"
        self.line(points, style, f' marker-end="url(#{tip})"')


def _path(points: Sequence[tuple[float, float]]) -> str:
    """Return the SVG path through points, with rounded corners."""
    (first_x, first_y), (last_x, last_y) = points[0], points[-1]
    commands = [f"M{first_x:.1f} {first_y:.1f}"]
    for before, corner, after in zip(points, points[1:], points[2:], strict=False):
        # Draw a line to just before the corner, and from there a curve to just after it.
        (in_x, in_y), (out_x, out_y) = _towards(corner, before), _towards(corner, after)
        x, y = corner
        commands.append(f"L{in_x:.1f} {in_y:.1f}Q{x:.1f} {y:.1f} {out_x:.1f} {out_y:.1f}")
    commands.append(f"L{last_x:.1f} {last_y:.1f}")
    return "".join(commands)


def _towards(corner: tuple[float, float], other: tuple[float, float]) -> tuple[float, float]:
    """Return the point where a rounded corner begins: up to 7 pixels from ``corner`` towards ``other``."""
    (x, y), (other_x, other_y) = corner, other
    dx, dy = other_x - x, other_y - y
    length = max(abs(dx), abs(dy), 0.1)  # Not 0, even if the points are the same.
    share = min(7, length / 2) / length  # The other half is left for the next corner.
    return x + dx * share, y + dy * share


def svg(workflow: ast.WorkflowDef, source: Source) -> str:
    """Return the SVG diagram of a workflow."""
    return paint_diagram(Canvas(), flow_of(workflow, source), *heading(workflow, source))


def paint_diagram(canvas: Canvas, flow: Flow, name: str, inputs: str) -> str:
    """Return the SVG diagram of a flow, headed by its workflow's name and inputs."""
    body = sequence(flow)
    top = _start(name, truncate(inputs, 76))
    reaches_end = not always_exits(flow)
    # A figure's `axis` is the x of its vertical main line, from its left edge. Align the axes of the two figures.
    axis = max(top.axis, body.axis)
    width = axis + max(top.width - top.axis, body.width - body.axis)
    body_top = MARGIN + top.height + 26
    top.paint(canvas, MARGIN + axis - top.axis, MARGIN)
    middle = MARGIN + axis
    if body.height:
        canvas.arrow([(middle, MARGIN + top.height), (middle, body_top)])
    body.paint(canvas, middle - body.axis, body_top)
    height = body_top + body.height
    # Draw a final "end" box, unless every path leaves the workflow before that, as by `return` or `fail`.
    if reaches_end:
        canvas.needs = "end"
        canvas.arrow([(middle, height), (middle, height + 26)])
        with canvas.node("end", "stop return"):
            canvas.pill(middle - 34, height + 26, 68, 28, "end return", hint="the end")
            canvas.text(middle, height + 44.5, "end", "code middle")
        height += 54
    return canvas.svg(width + 2 * MARGIN, height + MARGIN, f"workflow {name}")


def _start(name: str, inputs: str) -> Figure:
    """Return the box at the top, with the workflow's name and inputs."""
    # The title is "workflow " (9 characters) and the name, in a font of 14 px instead of 12.
    width = max((len(name) + 9) * CHAR_WIDTH * 1.17, len(inputs) * SMALL_CHAR_WIDTH) + 40

    def paint(canvas: Canvas, x: float, y: float) -> None:
        canvas.pill(x, y, width, 50, "end choice", hint=f"workflow {name} {inputs}")
        canvas.text(x + width / 2, y + 21, f"workflow {name}", "name middle")
        canvas.text(x + width / 2, y + 38, inputs, "small middle")

    return Figure(width, 50, width / 2, ends=False, paint=paint)


def _escape(text: str) -> str:
    """Escape a string as XML character data, which cannot contain control characters even as references."""
    return escape(visible(text, keep="\n\t"))
