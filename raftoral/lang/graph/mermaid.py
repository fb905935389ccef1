"""Render a workflow as a Mermaid flowchart.

The input is the model of `raftoral.lang.graph.flow`, in which a flow is a sequence of nodes. Each part is written
given the *exits* before it (edges that still need a target), and returns its own exits.
"""

from __future__ import annotations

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
    flow_of,
    heading,
)
from raftoral.replay.display.text import visible

if TYPE_CHECKING:
    from raftoral.lang import ast
    from raftoral.lang.source import Source

WORDS_MAX: Final = 60

# The CSS of each style class, and below the class of each kind of statement.
_CLASSES: Final = {
    "compute": "stroke:#1f6feb",
    "checkpoint": "stroke:#8250df",
    "wait": "stroke:#9a6700",
    "child": "stroke:#0f7b83",
    "quiet": "stroke:#818b98,stroke-dasharray:2 3",
    "good": "stroke:#1a7f37,stroke-width:2px",
    "bad": "stroke:#cf222e,stroke-width:2px",
}
_CLASS_OF: Final = {
    "compute": "compute", "checkpoint": "checkpoint", "await": "wait", "sleep": "wait",
    "approval": "wait", "callback": "wait", "call": "child", "start": "child", "log": "quiet", "let": "quiet",
    "undo": "bad", "return": "good", "give": "good", "fail": "bad", "restart": "checkpoint",
    "break": "quiet", "continue": "quiet", "send": "child", "cancel": "child", "answer": "wait",
    "subscribe": "child", "unsubscribe": "child",
}  # fmt: skip

_Exit: TypeAlias = "tuple[str, str]"
"""The start of a pending edge: the source node, and the edge's label."""


def mermaid(workflow: ast.WorkflowDef, source: Source) -> str:
    """Return the Mermaid source of a workflow's flowchart."""
    name, inputs = heading(workflow, source)
    writer = _Writer()
    # In Mermaid, the brackets around a label choose its shape: ["box"], (["rounded"]), {"diamond"} and (("circle")).
    first = writer.node(f'(["<b>workflow {_quote(name)}</b><br>{_quote(inputs)}"])')
    exits = writer.flow(flow_of(workflow, source), [(first, "")])
    if exits:
        writer.join(exits, writer.node('(["end"])', "good"))
    lines = [f"  classDef {one} {style}" for one, style in _CLASSES.items()]
    return "\n".join(["flowchart TD", *writer.lines, *lines, ""])


def _quote(text: str) -> str:
    """Truncate and escape a string for use in a label."""
    short = visible(text if len(text) <= WORDS_MAX else f"{text[: WORDS_MAX - 1]}…")
    # The escapes start with "#", so that character is replaced first.
    for plain, written in (
        ("#", "#35;"),
        ("|", "#124;"),
        ('"', "#quot;"),
        ("<", "#lt;"),
        (">", "#gt;"),
    ):
        short = short.replace(plain, written)
    return short.replace("`", "#96;")


class _Writer:
    """Writes nodes and edges. Every node is declared before an edge leads to it."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._count = 0
        self._depth = 1
        self._give_exits: list[_Exit] = []  # The `give` statements of the current branch.
        self._try = ""  # The subgraph id of the last `try`, for its `finally`.

    def _line(self, text: str) -> None:
        self.lines.append("  " * self._depth + text)

    def node(self, shape: str, style: str = "") -> str:
        """Write a node and return its id. ``shape`` is its label, including the brackets."""
        self._count += 1
        name = f"n{self._count}"
        self._line(f"{name}{shape}" + (f":::{style}" if style else ""))
        return name

    def join(self, exits: list[_Exit], to: str, arrow: str = "-->") -> None:
        """Write an edge from each of ``exits`` to a node."""
        for name, label in exits:
            words = f'|"{_quote(label)}"|' if label else ""
            self._line(f"{name} {arrow}{words} {to}")

    def flow(self, flow: Flow, exits: list[_Exit]) -> list[_Exit]:
        """Write a flow that follows ``exits``, and return its own exits."""
        for node in flow:
            exits = self._write_node(node, exits)
        return exits

    def _branch(self, flow: Flow, head: str) -> list[_Exit]:
        """Write a concurrent branch and return its exits. Those include each `give`, which ends it with a value."""
        before, self._give_exits = self._give_exits, []
        exits = self.flow(flow, [(head, "")]) + self._give_exits
        self._give_exits = before
        return exits

    def _write_node(self, node: Node, exits: list[_Exit]) -> list[_Exit]:
        match node:
            case Step(kind, text, clauses, undo):
                word = "" if kind == "let" else f"<b>{kind}</b> "
                rest = [*clauses, *([f"compensated by {undo}"] if undo else [])]
                words = "<br>".join([word + _quote(text), *map(_quote, rest)])
                name = self.node(f'["{words}"]', _CLASS_OF[kind])
                self.join(exits, name)
                return [(name, "")]
            case End(kind, text):
                words = f"<b>{kind}</b> {_quote(text)}".strip()
                name = self.node(f'(["{words}"])', _CLASS_OF[kind])
                self.join(exits, name)
                if kind == "give":
                    self._give_exits.append((name, ""))
                return []
            case Choice(text, branches, waits):
                words = f'["<b>await</b> {_quote(text)}"]' if waits else f'{{"{_quote(text)}"}}'
                name = self.node(words, "wait" if waits else "")
                self.join(exits, name)
                return [
                    out
                    for branch in branches
                    for out in self.flow(branch.flow, [(name, branch.label)])
                ]
            case Frame(kind, text, flow):
                return self._frame(kind, text, flow, exits)
            case Lanes(kind, text, lanes):
                return self._lanes(f"{kind}: {text}", lanes, exits)
            case Guard(flow, catches):
                return self._guard(flow, catches, exits)
            case _:
                assert_never(node)

    def _open_subgraph(self, title: str) -> str:
        self._count += 1
        name = f"n{self._count}"
        self._line(f'subgraph {name}["{_quote(title)}"]')
        self._depth += 1
        return name

    def _close_subgraph(self) -> None:
        self._depth -= 1
        self._line("end")

    def _frame(self, kind: str, text: str, flow: Flow, exits: list[_Exit]) -> list[_Exit]:
        """Write a loop, a parallel `for` ("fan"), a saga or a `finally` as a subgraph, and return its exits."""
        self._open_subgraph(text)
        head = self.node('((" "))')
        if kind == "fan":
            # Iterations end at their `give`; an extra node joins them all.
            inner = self._branch(flow, head)
            last = self.node('((" "))')
            self.join(inner, last)
            inner = [(last, "")]
        else:
            inner = self.flow(flow, [(head, "")])
        if kind == "loop":
            self.join(inner, head, "-.->")
        self._close_subgraph()
        self.join(exits, head)
        # Every path through the `try` has exited, but its `finally` still runs. Link the two with a dashed edge.
        if kind == "finally" and not exits:
            self.join([(self._try, "")], head, "-.->")
        if kind == "loop":
            return [(head, "done")]
        return inner

    def _lanes(self, title: str, lanes: tuple[Branch, ...], exits: list[_Exit]) -> list[_Exit]:
        """Write the concurrent branches of a `parallel` or `race` between a fork and a join node."""
        self._open_subgraph(title)
        fork = self.node('((" "))')
        inner: list[_Exit] = []
        for branch in lanes:
            self._open_subgraph(branch.label)
            head = self.node('((" "))')
            inner += self._branch(branch.flow, head)
            self._close_subgraph()
            self.join([(fork, "")], head)
        join_node = self.node('((" "))')
        self.join(inner, join_node)
        self._close_subgraph()
        self.join(exits, fork)
        return [(join_node, "")]

    def _guard(self, flow: Flow, catches: tuple[Branch, ...], exits: list[_Exit]) -> list[_Exit]:
        """Write a `try` block with a dashed edge to each handler, and return the exits of all of them."""
        frame = self._open_subgraph("try")
        head = self.node('((" "))')
        all_exits = self.flow(flow, [(head, "")])
        self._close_subgraph()
        self.join(exits, head)
        for branch in catches:
            name = self.node(f'["{_quote(branch.label)}"]', "bad")
            self.join([(frame, "")], name, "-.->")
            all_exits += self.flow(branch.flow, [(name, "")])
        self._try = frame
        return all_exits
