"""Turns a workflow in Raftoral's own language (`.rwf`) into the nodes from which its diagram is drawn.

The model is built from the syntax tree, so a program with type errors can still be drawn. Every statement type is
matched explicitly, so a new one cannot be overlooked. Labels are taken from the source, with line breaks replaced
by spaces.

A `Flow` is a sequence of nodes. For an `if paid` around a call of the activity `ship`, it is in outline:

    (Choice("paid", (Branch("yes", (Step("compute", "ship(order)"),)), Branch("no", ()))),)

A *lane* is one branch of a `parallel` or `race`, and the statement `give` ends a lane with a value. A *fan* is a
parallel `for`, whose iterations end with `give` too.

The node types come first, then the functions that examine and simplify a flow, and last `_Reader`, which builds one.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final, Literal, Protocol, TypeAlias, assert_never

from raftoral.errors import UsageError
from raftoral.lang import ast
from raftoral.lang.source import STRING_OR_COMMENT

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.lang.source import Source, Span

DEPTH_MAX: Final = 32

# What joining lines leaves inside brackets: the space after `(`, and the comma and the space before `)`.
_BRACKET_PADDING = re.compile(r",? ?([)\]])|(?<=[(\[]) ")

Kind: TypeAlias = Literal[
    "answer", "approval", "await", "call", "callback", "cancel", "checkpoint", "compute", "let", "log", "send",
    "sleep", "start", "subscribe", "undo", "unsubscribe",
]  # fmt: skip
ExitKind: TypeAlias = Literal["return", "fail", "restart", "give", "break", "continue"]


@dataclass(frozen=True, slots=True)
class Placed:
    """A node with a ``place``: the condition under which a run has reached it.

    A web page evaluates these conditions to highlight the path that a run has taken. A condition is a list of terms
    that must all hold, separated by spaces:

        12:3         the run has reached the statement at line 12, column 3
        12:3!        that statement has raised an error
        12:3 -13:5   it has reached the first statement, but not the second
    """

    place: str = field(default="", kw_only=True, compare=False)


@dataclass(frozen=True, slots=True)
class Step(Placed):
    """A statement drawn as a box, with its clauses and its compensation (``undo``)."""

    kind: Kind
    text: str
    clauses: tuple[str, ...] = ()
    undo: str = ""


@dataclass(frozen=True, slots=True)
class End(Placed):
    """A statement that exits its block, such as `return` or `fail`."""

    kind: ExitKind
    text: str


@dataclass(frozen=True, slots=True)
class Branch(Placed):
    """A labelled branch: an alternative of a choice, a lane, or an error handler."""

    label: str
    flow: Flow


@dataclass(frozen=True, slots=True)
class Choice(Placed):
    """A choice between branches. With ``waits``, the run waits here instead of testing a condition."""

    text: str
    branches: tuple[Branch, ...]
    waits: bool = False


@dataclass(frozen=True, slots=True)
class Frame(Placed):
    """A framed block: a loop, a saga, a `finally`, a fan-out, or a Python helper."""

    kind: Literal["loop", "fan", "saga", "finally", "helper"]
    text: str
    flow: Flow


@dataclass(frozen=True, slots=True)
class Lanes(Placed):
    """Concurrent branches: a `parallel` waits for all of them, a `race` for the first."""

    kind: Literal["parallel", "race"]
    text: str
    lanes: tuple[Branch, ...]


@dataclass(frozen=True, slots=True)
class Guard(Placed):
    """A `try` block with its error handlers."""

    flow: Flow
    catches: tuple[Branch, ...]


Node: TypeAlias = "Step | End | Choice | Frame | Lanes | Guard"
Flow: TypeAlias = "tuple[Node, ...]"

_Nested: TypeAlias = (
    "ast.If | ast.Match | ast.While | ast.For | ast.Try | ast.Saga | ast.Parallel | ast.Race"
)


def always_exits(flow: Flow) -> bool:
    """Return whether control never reaches the end of ``flow``."""
    return any(map(_always_exits, flow))


def may_give(flow: Flow) -> bool:
    """Return whether the lane or the iteration with this ``flow`` may end with `give`."""
    return any(_may_give(node) for node in flow)


def _may_give(node: Node) -> bool:
    match node:
        case End(kind):
            return kind == "give"
        case Choice(_, branches):
            return any(may_give(branch.flow) for branch in branches)
        case Frame(kind, _, flow):
            return kind != "fan" and may_give(flow)
        case Guard(flow, catches):
            return may_give(flow) or any(may_give(branch.flow) for branch in catches)
        case Step() | Lanes():  # A `give` in a nested lane only ends that lane.
            return False
        case _:
            assert_never(node)


def _always_exits(node: Node) -> bool:
    match node:
        case Step():
            return False
        case End():
            return True
        case Choice(_, branches):
            return all(always_exits(branch.flow) for branch in branches)
        case Frame(kind, _, flow):
            # A loop or a fan may have no iteration, and a helper's `return` ends only the helper.
            return kind in ("saga", "finally") and always_exits(flow)
        case Lanes():
            return False
        case Guard(flow, catches):
            return always_exits(flow) and all(always_exits(branch.flow) for branch in catches)
        case _:
            assert_never(node)


def flow_of(workflow: ast.WorkflowDef, source: Source) -> Flow:
    """Return the diagram model of ``workflow``. It is empty for a declaration without a body."""
    return () if workflow.block is None else _Reader(source).block(workflow.block)


def simplify(flow: Flow) -> Flow:
    """Return a simplified flow, without variables, checkpoints, log lines, clauses and arguments."""
    quiet = ("let", "checkpoint", "log")
    return tuple(
        _simplify(node) for node in flow if not (isinstance(node, Step) and node.kind in quiet)
    )


def _simplify(node: Node) -> Node:
    # A branch takes the place of its first statement, since that statement itself may be dropped.
    def shorter(branches: tuple[Branch, ...]) -> tuple[Branch, ...]:
        return tuple(
            Branch(branch.label, simplify(branch.flow), place=_first_place(branch.flow))
            for branch in branches
        )

    match node:
        case Step():
            # `receipt = card.charge(id)` becomes `card.charge`.
            return replace(node, text=node.text.partition("(")[0].rpartition(" = ")[2], clauses=())
        case End():
            # `fail OutOfStock(item)` shows only `OutOfStock`, in at most 28 characters.
            return replace(node, text=node.text.partition("(")[0][:28])
        case Choice():
            return replace(node, branches=shorter(node.branches))
        case Frame():
            return replace(node, flow=simplify(node.flow))
        case Lanes():
            return replace(node, lanes=shorter(node.lanes))
        case Guard():
            return replace(node, flow=simplify(node.flow), catches=shorter(node.catches))


def _first_place(flow: Flow) -> str:
    return flow[0].place if flow else ""


def heading(workflow: ast.WorkflowDef, source: Source) -> tuple[str, str]:
    """Return a workflow's title (name and version) and its signature (inputs and result)."""
    reader = _Reader(source)
    inputs = ", ".join(reader.text(param) for param in workflow.params)
    result = "" if workflow.result is None else f" -> {reader.text(workflow.result)}"
    return f"{workflow.name.text} version {workflow.version}", f"({inputs}){result}"


class _Spanned(Protocol):
    @property
    def span(self) -> Span: ...


class _Reader:
    """Converts statements to nodes, with labels from ``source``."""

    def __init__(self, source: Source) -> None:
        self._source, self._text = source, source.text
        # The checkpoints (variables that are recorded in the history) declared so far. An assignment to one is drawn as
        # a "checkpoint", and not as a "let".
        self._checkpoints: set[str] = set()
        self._depth = 0

    def text(self, node: _Spanned) -> str:
        """Return the source of a node on one line, without its comments."""
        return self._between(node.span.start, node.span.end)

    def _between(self, start: int, end: int) -> str:
        """Return the source between two offsets on one line, without comments."""
        start, end = self._balance_parentheses(start, end)
        text = self._text[start:end].strip()
        if "\n" not in text:
            return text
        # Drop the comments, which start with `#`. The pattern matches strings too, so that a `#` inside one stays.
        plain = STRING_OR_COMMENT.sub(lambda token: "" if token[0][0] == "#" else token[0], text)
        return _BRACKET_PADDING.sub(r"\1", " ".join(plain.split()))

    def _balance_parentheses(self, start: int, end: int) -> tuple[int, int]:
        """Widen a span to balance its parentheses: the span of `(a + b) * c` starts at `a`."""
        quiet = STRING_OR_COMMENT.sub(lambda token: " " * len(token[0]), self._text[start:end])
        # In `a + b) * (c`, the depth falls to -1 (`lowest`) and ends at 0: one parenthesis is missing on each side.
        depth = lowest = 0
        for character in quiet:
            depth += (character == "(") - (character == ")")
            lowest = min(lowest, depth)
        # Add a `(` on the left for each unmatched `)`, and a `)` on the right for each unmatched `(`.
        for _ in range(-lowest):
            start = self._text.rindex("(", 0, start)
        for _ in range(depth - lowest):
            end = self._text.index(")", end) + 1
        return start, end

    def _place(self, node: _Spanned) -> str:
        return "{}:{}".format(*self._source.place(node.span.start))

    def block(self, block: ast.Block) -> Flow:
        nodes: list[Node] = []
        self._depth += 1
        if self._depth > DEPTH_MAX:
            raise UsageError(f"blocks nested deeper than {DEPTH_MAX} levels cannot be drawn or run")
        for statement in block.statements:
            place = self._place(statement)
            nodes += (replace(node, place=place) for node in self.statement(statement))
        self._depth -= 1
        return tuple(nodes)

    def statement(self, stmt: ast.Stmt) -> Sequence[Node]:
        match stmt:
            case ast.Let(_, name, _, value) | ast.Assign(_, name, value):
                kind: Kind = "checkpoint" if name.text in self._checkpoints else "let"
                return [Step(kind, f"{name.text} = {self.text(value)}")]
            case ast.CheckpointStmt(_, name, _, value):
                self._checkpoints.add(name.text)
                return [Step("checkpoint", f"{name.text} = {self.text(value)}")]
            case ast.ComputeStmt():
                return [self._compute(stmt)]
            case ast.ChildStmt():
                word: Kind = "start" if stmt.detached else "call"
                return [Step(word, self.text(stmt).removeprefix(f"{word} "))]
            case ast.CallbackStmt(_, name, type_, clauses, request):
                words, notes = f"{name.text}: {self.text(type_)}", tuple(map(self.text, clauses))
                if request is not None:
                    return [Step("approval", words, (f"about {self.text(request)}", *notes))]
                return [Step("callback", words, notes)]
            case ast.Sleep(_, value, until):
                return [Step("sleep", f"until {self.text(value)}" if until else self.text(value))]
            case ast.AnswerStmt(_, update, fails, value):
                how = "fails" if fails else "with"
                return [Step("answer", f"{update.text} {how} {self.text(value)}")]
            case ast.Send():
                return [self._send(stmt)]
            case ast.Subscribe(_, signal, key, since):
                limit = () if since is None else (f"since {self.text(since)}",)
                return [Step("subscribe", f"{signal.text}({self.text(key)})", limit)]
            case ast.Unsubscribe(_, signal, key):
                return [Step("unsubscribe", f"{signal.text}({self.text(key)})")]
            case ast.Cancel(_, run_id):
                return [Step("cancel", self.text(run_id))]
            case ast.Await() | ast.AwaitRun():
                return [self._await(stmt)]
            case ast.Log(_, value):
                return [Step("log", self.text(value))]
            case ast.Give(_, value):
                return [End("give", self.text(value))]
            case ast.Undo():
                return [Step("undo", "completed steps")]
            case ast.SignalDef() | ast.QueryDef() | ast.UpdateDef():
                return []  # Declarations are not steps.
            # `require` is drawn as a choice. A run has reached its failure if the statement has raised an error (`!`).
            case ast.Require(_, condition, otherwise):
                error = (End("fail", self.text(otherwise), place=f"{self._place(stmt)}!"),)
                return [Choice(self.text(condition), (Branch("yes", ()), Branch("no", error)))]
            case ast.Return(_, value):
                return [End("return", self.text(value))]
            case ast.Fail(_, error_):
                return [End("fail", self.text(error_))]
            case ast.Restart():
                return [End("restart", self.text(stmt).removeprefix("restart "))]
            case ast.Break():
                return [End("break", "")]
            case ast.Continue():
                return [End("continue", "")]
            case _:
                return self._nested(stmt)

    def _nested(self, stmt: _Nested) -> Sequence[Node]:
        """Return the nodes of a statement that contains blocks."""
        match stmt:
            case ast.If(_, arms, otherwise_):
                rest: Flow = () if otherwise_ is None else self.block(otherwise_)
                # A long `else if` chain is one choice with many branches. A short one is nested yes/no choices, which
                # are built from the last arm to the first.
                if len(arms) > 2:
                    alternatives = [
                        Branch(self.text(arm.condition), self.block(arm.block)) for arm in arms
                    ]
                    return [Choice("first true condition", (*alternatives, Branch("else", rest)))]
                for arm in reversed(arms):
                    then = self.block(arm.block)
                    # `rest` is the choice for the `else if`, which is no statement and so has no place yet. A run has
                    # reached it if it has reached the `if`, but has not entered this arm's block.
                    if arm is not arms[-1]:
                        place = f"{self._place(stmt)} -{_first_place(then)}"
                        rest = (replace(rest[0], place=place),)
                    yes_no = (Branch("yes", then), Branch("no", rest))
                    rest = (Choice(self.text(arm.condition), yes_no),)
                return rest
            case ast.Match(_, subject, cases):
                alternatives = [Branch(self._case(case), self.block(case.block)) for case in cases]
                return [Choice(self.text(subject), tuple(alternatives))]
            case ast.While(_, condition, limit, block):
                most = "" if limit is None else f" max {self.text(limit)}"
                words = f"while {self.text(condition)}{most}"
                return [Frame("loop", words, self.block(block))]
            case ast.For():
                return [self._for(stmt)]
            case ast.Try(_, block, catches, final):
                caught = tuple(Branch(self._catch_label(c), self.block(c.block)) for c in catches)
                nodes: list[Node] = [Guard(self.block(block), caught)]
                if final is not None:
                    nodes.append(Frame("finally", "finally", self.block(final)))
                return nodes
            case ast.Saga(_, block):
                return [Frame("saga", "saga: compensated on failure", self.block(block))]
            case ast.Parallel(name=name, branches=branches):
                lanes = tuple(Branch(b.name.text, self.block(b.block)) for b in branches)
                words = self._with_options("all of them", stmt)
                return [Lanes("parallel", words + (f", as {name.text}" if name else ""), lanes)]
            case ast.Race(_, name, arms_):
                lanes = tuple(self._arm(arm) for arm in arms_)
                words = "the first one wins" + (f", as {name.text}" if name else "")
                return [Lanes("race", words, lanes)]
            case _:
                assert_never(stmt)

    def _compute(self, stmt: ast.ComputeStmt) -> Step:
        trailing = [*stmt.clauses, *([] if stmt.compensate is None else [stmt.compensate])]
        end = trailing[0].span.start if trailing else stmt.span.end
        call = self._between(stmt.activity.span.start, end)
        words = call if stmt.name is None else f"{stmt.name.text} = {call}"
        undo = self._compensation(stmt.compensate)
        return Step("compute", words, tuple(map(self.text, stmt.clauses)), undo)

    def _send(self, stmt: ast.Send) -> Step:
        call = f"{stmt.message.text}({', '.join(map(self.text, stmt.args))})"
        clauses = [f"to {self.text(stmt.target)}"]
        clauses += [] if stmt.start is None else [self.text(stmt.start)]
        clauses += [] if stmt.timeout is None else [f"timeout {self.text(stmt.timeout)}"]
        words = call if stmt.name is None else f"{stmt.name.text} = {call}"
        return Step("send", words, tuple(clauses), self._compensation(stmt.compensate))

    def _compensation(self, undo: ast.Compensation | None) -> str:
        match undo:
            case None:
                return ""
            case ast.Compensate():
                return undo.activity.text
            case ast.Send():
                return f"send {undo.message.text}"
            case ast.Cancel():
                return f"cancel {self.text(undo.id)}"

    def _await(self, stmt: ast.Await | ast.AwaitRun) -> Node:
        words = stmt.source.text if isinstance(stmt, ast.Await) else self.text(stmt.target)
        words += "" if stmt.name is None else f" as {stmt.name.text}"
        if isinstance(stmt, ast.Await) and stmt.where is not None:
            words += f" where {self.text(stmt.where)}"
        if stmt.timeout is None:
            return Step("await", words)
        limit = self.text(stmt.timeout)
        if stmt.otherwise is None:
            return Step("await", words, (f"timeout {limit}",))
        late = Branch(f"after {limit}", self.block(stmt.otherwise))
        return Choice(words, (Branch("received", ()), late), waits=True)

    def _case(self, case: ast.Case) -> str:
        guard = "" if case.guard is None else f" if {self.text(case.guard)}"
        pattern = self.text(case.pattern)
        return ("otherwise" if pattern == "_" else pattern) + guard

    def _catch_label(self, catch: ast.Catch) -> str:
        names = ", ".join(name.text for name in catch.names) or "any error"
        return names if catch.variable is None else f"{names} as {catch.variable.text}"

    def _for(self, stmt: ast.For) -> Frame:
        index = "" if stmt.index is None else f"{stmt.index.text}, "
        words = f"for {index}{stmt.variable.text} in {self.text(stmt.source)}"
        if stmt.fan is None:
            return Frame("loop", words, self.block(stmt.block))
        fan = stmt.fan
        words += ": " + self._with_options("in parallel", fan)
        return Frame("fan", words, self.block(stmt.block))

    def _with_options(self, words: str, stmt: ast.Fan | ast.Parallel) -> str:
        """Append a description of the statement's concurrency and failure options to ``words``."""
        words += "" if stmt.limit is None else f", {self.text(stmt.limit)} at a time"
        words += "" if stmt.least is None else f", at least {self.text(stmt.least)}"
        words += "" if stmt.tolerate is None else f", {self.text(stmt.tolerate)} may fail"
        return words + ("" if stmt.outcomes is None else ", with outcomes")

    def _arm(self, arm: ast.Branch | ast.OnArm | ast.AfterArm) -> Branch:
        match arm:
            case ast.Branch(_, name, block):
                return Branch(name.text, self.block(block))
            case ast.OnArm(_, source, name_, _, block):
                label = source.text + ("" if name_ is None else f" as {name_.text}")
                label += "" if arm.where is None else f" where {self.text(arm.where)}"
                return Branch(f"on {label}", self.block(block))
            case ast.AfterArm(_, value, block):
                return Branch(
                    f"after {'until ' if arm.until else ''}{self.text(value)}", self.block(block)
                )
            case _:
                assert_never(arm)
