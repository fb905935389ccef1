"""The symbol index of a `.rwf` file, for hover, go-to-definition, references and renaming.

It links each use of a name to its declaration. Most links follow from the syntax tree alone, so the index also works
for a file with type errors. The exception is a member, such as `total` in ``order.total``, which depends on the type of
`order`. The checker records each such lookup as a `Mention`.

Nodes that declare or use names are handled explicitly. All others are traversed generically, so a new kind of node
usually needs no change here. The patterns below match a node's fields by position; the first is its span.

Some of the language's words: an *input* is a parameter, and a *checkpoint* a variable that the run's history records.
A *value* is a name that cannot be assigned, as after `let`, and a *result* names what a step returns. A workflow
without a block only declares one that is deployed separately; its ``takes`` lists the messages that it accepts.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias

from raftoral.lang import ast
from raftoral.lang.imports import path_of
from raftoral.lang.source import Span

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from raftoral.lang.definitions import Mention

Kind: TypeAlias = Literal[
    "activity", "branch", "callback", "case", "checkpoint", "constant", "enum", "error", "field", "file",
    "function", "input", "policy", "query", "record", "result", "signal", "type", "update", "value",
    "variable", "workflow",
]  # fmt: skip

_DEFINED: Final[dict[type, Kind]] = {
    ast.ConstDef: "constant", ast.RecordDef: "record", ast.EnumDef: "enum", ast.ErrorDef: "error",
    ast.PolicyDef: "policy", ast.ActivityDef: "activity", ast.FnDef: "function",
    ast.WorkflowDef: "workflow", ast.Import: "file",
}  # fmt: skip
_MEMBERS: Final[dict[type, Kind]] = {ast.Param: "field", ast.Variant: "case", ast.Branch: "branch"}
"""Members, which are named after a dot or before a colon and are never in scope by themselves."""

_NOWHERE: Final = Span(-1, -1)
"""The scope of a member: it contains no offset."""

_MENTIONED: Final = ("field", "case", "branch", "signal", "update", "callback", "input")
"""The kinds of symbol whose uses the checker reports."""

# The kinds of definition that a capitalized name can refer to.
_TYPES: Final = ("record", "enum", "error", "constant")


@dataclass(slots=True, eq=False)
class Symbol:
    """A named entity: the span of its name, the node that declares it, and its uses.

    The first of ``uses`` is the declaration. ``scope`` is where the name is visible; None means the whole file.
    With a ``path``, it is declared in that imported file: ``span`` lies there, and ``uses`` lacks the declaration.
    """

    kind: Kind
    name: str
    span: Span
    node: Any
    scope: Span | None = None
    uses: list[Span] = field(default_factory=list)
    path: str = ""

    @property
    def is_exported(self) -> bool:
        """Whether a file that imports the declaration can refer to it."""
        # An importer sees the top-level definitions, except for the file's own imports. It also reaches members through
        # them, such as a record's fields or a workflow's signals.
        return self.kind in _MENTIONED or (self.scope is None and self.kind != "file")


class Index:
    """The symbols of a file."""

    def __init__(
        self,
        file: ast.File,
        mentions: Iterable[Mention] = (),
        trees: Mapping[str, ast.File] | None = None,
    ) -> None:
        """Index a file. ``mentions`` come from the checker, because resolving a field requires types.

        ``trees`` holds the imported files that the checker has read, by path.
        """
        self.imported = [
            replace(symbol, uses=[], path=path)
            for path, tree in (trees or {}).items()
            for symbol in Index(tree).symbols
            if symbol.is_exported
        ]
        """The symbols of the imported files, with their uses in this one."""
        # Each import's alias, with the path by which `trees` knows that file.
        aliases = [
            (i.name.text, path_of("", i.path)) for i in file.items if isinstance(i, ast.Import)
        ]
        self.qualified = {
            (symbol.kind, f"{alias}.{symbol.name}"): symbol
            for alias, path in aliases
            for symbol in self.imported
            if symbol.path == path and symbol.scope is None
        }
        """The imported definitions, by their kind and their name in this file."""
        self.symbols: list[Symbol] = []
        self._globals: dict[tuple[Kind, str], Symbol] = {}
        # The local names of each block around the node that is being indexed, innermost last.
        self._blocks: list[dict[str, Symbol]] = []
        # Parameters by their workflow or function, and the named arguments that refer to them.
        self._inputs: dict[tuple[Kind, str], list[Symbol]] = {}
        self._named_arguments: list[tuple[Kind, str, ast.Ident]] = []
        # Declare all definitions before indexing any body, since a name may be used above its definition.
        for item in file.items:
            kind = _DEFINED.get(type(item))
            if kind is not None:
                self._define(kind, item.name, item)  # type: ignore[union-attr]
        for item in file.items:
            self._item(item)
        # All parameters are known by now, so link `total` in the call `pay(total: 5)` to that parameter of `pay`.
        for kind, owner, name in self._named_arguments:
            for symbol in self._inputs.get((kind, owner), ()):
                if symbol.name == name.text:
                    symbol.uses.append(name.span)
        self._add_mentions(mentions)

    def _add_mentions(self, mentions: Iterable[Mention]) -> None:
        """Add the uses that the checker has resolved.

        For ``order.total``, a mention's ``name`` is `total`, and ``among`` has the fields of the order's record by
        name. Such a field and its symbol share the syntax node of the declared name. They are matched by the identity
        of that node, because another file may have an equal one: the same name at the same offset.
        """
        declared = {
            id(symbol.node.name): symbol
            for symbol in (*self.symbols, *self.imported)
            if symbol.kind in _MENTIONED
        }
        for mention in mentions:
            member = mention.among.get(mention.name.text)
            declared_name = getattr(member, "name", None)
            if id(declared_name) in declared:
                declared[id(declared_name)].uses.append(mention.name.span)

    def at(self, offset: int) -> Symbol | None:
        """Return the symbol at an offset, or None."""
        symbols = [*self.symbols, *self.imported]
        candidates = [
            (use.end - use.start, use != symbol.span, number)
            for number, symbol in enumerate(symbols)
            for use in symbol.uses
            if use.start <= offset <= use.end
        ]
        if not candidates:
            return None
        # The shortest span wins, and then a declaration over a use.
        _, _, number = min(candidates)
        return symbols[number]

    def rename_edits(self, symbol: Symbol, name: str) -> dict[Span, str]:
        """Return the replacement text for each span that must change to rename a symbol.

        In the pattern ``Lost(why)``, one word is both a field and a variable. Renaming the variable gives
        ``Lost(why: new)``, and renaming the field ``Lost(new: why)``.

        After ``catch A, B as e``, the use ``e.code`` refers to a field of both errors, so both are renamed together.
        """
        edits = dict.fromkeys(symbol.uses, name)
        # The symbol is the variable of ``Lost(why)``.
        if isinstance(symbol.node, ast.FieldPattern):
            edits[symbol.span] = f"{symbol.name}: {name}"
        for other in self.symbols if symbol.kind == "field" else ():
            # The symbol is a field, and `other` is the variable that shares its word in a pattern.
            if isinstance(other.node, ast.FieldPattern) and other.span in edits:
                edits[other.span] = f"{name}: {symbol.name}"
            # `other` is a field that shares a use with it, as after ``catch A, B as e``.
            elif other.kind == "field" and edits.keys() & other.uses:
                edits = dict.fromkeys(other.uses, name) | edits
        return dict(sorted(edits.items()))

    def visible(self, offset: int) -> list[Symbol]:
        """Return the symbols in scope at an offset, innermost first."""
        in_scope = [
            symbol
            for symbol in self.symbols
            if symbol.scope is None or (symbol.scope.start <= offset <= symbol.scope.end)
        ]
        # Local symbols come before top-level ones, and within each, the one that is declared last comes first.
        return sorted(in_scope, key=lambda symbol: (symbol.scope is None, -symbol.span.start))

    # -------------------------------------------------------------- declarations and uses
    def _add_symbol(self, kind: Kind, name: ast.Ident, node: Any, scope: Span | None) -> Symbol:
        symbol = Symbol(kind, name.text, name.span, node, scope, [name.span])
        self.symbols.append(symbol)
        return symbol

    def _define(self, kind: Kind, name: ast.Ident, item: ast.Item) -> None:
        """Add a top-level definition. All versions of a workflow share one symbol."""
        before = self._globals.get((kind, name.text))
        if before is not None and kind == "workflow":
            before.uses.append(name.span)
        else:
            symbol = self._add_symbol(kind, name, item, scope=None)
            self._globals.setdefault((kind, name.text), symbol)

    def _arguments(self, kind: Kind, owner: str, args: tuple[ast.Arg, ...]) -> None:
        """Index the arguments of a call of ``owner``. Their names are linked to its parameters at the end."""
        self._named_arguments += [(kind, owner, arg.name) for arg in args if arg.name is not None]
        self._walk(args)

    def _declare(self, kind: Kind, name: ast.Ident | None, node: Any, scope: Span) -> None:
        """Add a local symbol to the innermost block."""
        if name is not None and name.text != "_" and self._blocks:
            self._blocks[-1][name.text] = self._add_symbol(kind, name, node, scope)

    def _use(self, name: str, span: Span) -> bool:
        """Record a use of a local name. Returns False if it is not in scope."""
        for block in reversed(self._blocks):
            if name in block:
                block[name].uses.append(span)
                return True
        return False

    def _refer(self, name: str, span: Span, *kinds: Kind) -> None:
        """Record a use of a top-level definition of the first of ``kinds`` that has one, or of an import alias."""
        for kind in kinds:
            symbol = self._globals.get((kind, name))
            if symbol is not None:
                symbol.uses.append(span)
                return
        alias, dot, _ = name.partition(".")
        imported = self._globals.get(("file", alias))
        if dot and imported is not None:
            # In ``shop.Order``, the first word is a use of the import, and the last one a use of the imported
            # definition.
            imported.uses.append(Span(span.start, span.start + len(alias)))
            for kind in kinds:
                if symbol := self.qualified.get((kind, name)):
                    symbol.uses.append(Span(span.end - len(symbol.name), span.end))
                    return

    def _has(self, kind: Kind, name: str) -> bool:
        """Return whether this file defines or imports a top-level definition with this kind and name."""
        return (kind, name) in self._globals or (kind, name) in self.qualified

    def _is_import_alias(self, name: str) -> bool:
        """Return whether a name means an imported file here. A local variable of that name would hide it."""
        return self._has("file", name) and not any(name in block for block in self._blocks)

    def _refer_mocked(self, name: str, span: Span) -> None:
        """Record what a test mocks or counts: an activity, a workflow, or the workflow of ``workflow.message``."""
        workflow = name.rpartition(".")[0]
        is_defined = self._has("activity", name) or self._has("workflow", name)
        if not is_defined and self._has("workflow", workflow):
            self._refer(workflow, Span(span.start, span.start + len(workflow)), "workflow")
        else:
            self._refer(name, span, "activity", "workflow")

    # -------------------------------------------------------------- traversal
    def _item(self, item: ast.Item) -> None:
        """Index the inside of a top-level definition, whose own name `_define` has added already."""
        match item:
            case ast.WorkflowDef(_, _, _, params, result, raises, search, block):
                self._body(item, params, block or item.takes)
                self._walk((result, item.retention))
                for name in raises:
                    self._refer(name.text, name.span, "error")
                if block is not None:
                    for name in search:
                        self._use_checkpoint(block, name)
            case ast.FnDef(_, _, params, result, block):
                self._body(item, params, block)
                self._walk(result)
            case ast.ActivityDef(_, _, params, result, raises, timeout):
                for part in (*params, result, timeout):
                    self._walk(part)
                for name in raises:
                    self._refer(name.text, name.span, "error")
            case ast.TestDef():
                self._walk(item)
            case _:
                self._children(item)

    def _body(self, item: Any, params: tuple[ast.Param, ...], block: ast.Block | None) -> None:
        """Index the parameters and the block of a workflow or a function."""
        # A definition's own span covers only its header, and its parameters are visible in the block too.
        whole = Span(item.span.start, item.span.end if block is None else block.span.end)
        self._blocks.append({})
        for param in params:
            self._walk(param.type)
            self._walk(param.default)
            self._declare("input", param.name, param, whole)
            if param.name.text != "_":  # That name declares no symbol.
                kind: Kind = "workflow" if isinstance(item, ast.WorkflowDef) else "function"
                self._inputs.setdefault((kind, item.name.text), []).append(self.symbols[-1])
        if block is not None:
            self._block(block)
        self._blocks.pop()

    def _use_checkpoint(self, block: ast.Block, name: ast.Ident) -> None:
        """Record a name in a `search` clause, which lists the checkpoints by which runs can be filtered.

        The clause is in the workflow's header, where none of them is in scope, so `_use` would not find them.
        """
        for symbol in self.symbols:
            if (
                _is_declared_in(symbol, block)
                and symbol.kind == "checkpoint"
                and symbol.name == name.text
            ):
                symbol.uses.append(name.span)

    def _block(self, block: ast.Block, *declared: tuple[Kind, ast.Ident | None, Any]) -> None:
        """Index a block in a new scope, which starts with the (kind, name, node) entries of ``declared``."""
        self._blocks.append({})
        for kind, name, node in declared:
            self._declare(kind, name, node, block.span)
        # Visit queries last, because they may refer to checkpoints that are declared below them.
        for statement in sorted(block.statements, key=lambda item: isinstance(item, ast.QueryDef)):
            self._walk(statement, block.span)
        self._blocks.pop()

    def _children(self, node: Any, scope: Span | None = None) -> None:
        """Index each field of a syntax node. The nodes are dataclasses, so `__match_args__` names their fields."""
        for name in getattr(type(node), "__match_args__", ()):
            self._walk(getattr(node, name), scope)

    def _walk(self, node: Any, scope: Span | None = None) -> None:
        """Index the declarations and uses in a node. ``scope`` is the span of the enclosing block."""
        match node:
            # A `Span` is a tuple too, but holds no nodes.
            case tuple() if not isinstance(node, Span):
                for child in node:
                    self._walk(child, scope)
            case ast.Block():
                self._block(node)
            case None | str() | int() | Span():
                pass
            case _:
                handled = (
                    self._name(node)
                    or self._pattern(node, scope)
                    or self._step(node, scope)
                    or self._nested(node, scope)
                    or self._test_node(node)
                )
                if not handled:
                    self._children(node, scope)

    def _name(self, node: Any) -> bool:
        """Index a node that refers to or declares a name. Returns False for other nodes."""
        match node:
            case ast.Name(span, name):
                if not self._use(name, span):
                    self._refer(name, span, "function", "file")
            case ast.Member(span, ast.Name(_, alias), member) if self._is_import_alias(alias):
                self._refer(f"{alias}.{member.text}", span, "function", *_TYPES)
            case ast.TypeName(span, name):
                self._refer(name, span, *_TYPES)
            case ast.TypeRef(span, name, arguments):
                self._refer(name, Span(span.start, span.start + len(name)), *_TYPES)
                self._walk(arguments)
            # A test counts the calls of an activity with ``calls(mail.send)``, or with ``calls(mail.send(to: "ann"))``.
            # Here `mail.send` is that activity's name, and no member of a variable `mail`.
            case ast.Call(_, ast.Name(_, "calls"), args):
                for arg in args:
                    called = arg.value
                    if isinstance(called, ast.Call):
                        self._walk(called.args)
                        called = called.callee
                    self._refer_mocked(_dotted(called), called.span)
            case ast.Call(_, ast.Name(_, function) as callee, args):
                self._walk(callee)
                self._arguments("function", function, args)
            case ast.Param() | ast.Variant() | ast.Branch():
                self._add_symbol(_MEMBERS[type(node)], node.name, node, scope=_NOWHERE)
                self._children(node)
            case ast.RetryPolicy(_, name_):
                self._refer(name_.text, name_.span, "policy")
            case ast.Retry(_, _, backoff, _, only, never):
                self._walk(backoff)
                for error_name in (*only, *never):
                    self._refer(error_name.text, error_name.span, "error")
            case ast.Comprehension():
                self._comprehension(node)
            case _:
                return False
        return True

    def _pattern(self, node: Any, scope: Span | None) -> bool:
        """Index a pattern or a `case`. Returns False for other nodes."""
        here = scope or Span(0, 0)
        match node:
            case ast.ShapePattern(_, name_, fields):
                self._refer(*_type_part(name_), *_TYPES)
                for field_pattern in fields or ():
                    # In `Done(output)`, one word names the field and declares a variable. In `Done(output: x)`, the
                    # spans differ, and only the pattern `x` declares anything.
                    if field_pattern.pattern.span == field_pattern.name.span:
                        self._declare("value", field_pattern.name, field_pattern, here)
                    else:
                        self._walk(field_pattern.pattern, scope)
            case ast.BindPattern(_, name_):
                self._declare("value", name_, node, here)
            case ast.Case(_, pattern, guard, block):
                self._blocks.append({})
                self._walk(pattern, block.span)
                self._walk(guard)
                self._block(block)
                self._blocks.pop()
            case _:
                return False
        return True

    def _step(self, node: Any, scope: Span | None) -> bool:
        """Index a simple statement. Returns False for other nodes.

        Within each case, the order follows the scopes. The value of a `let` is indexed before its name is declared, so
        it cannot see that name. A compensation comes after the step's result, which it may use.
        """
        here = scope or Span(0, 0)
        match node:
            case ast.Let(_, name_, type_, value, is_var):
                self._walk((type_, value))
                self._declare("variable" if is_var else "value", name_, node, here)
            case ast.Assign(_, name_, value):
                self._walk(value)
                self._use(name_.text, name_.span)
            case ast.CheckpointStmt(_, name_, type_, value):
                self._walk((type_, value))
                self._declare("checkpoint", name_, node, here)
            case ast.ComputeStmt(_, name_, type_, activity, args, clauses, compensate):
                self._refer(activity.text, activity.span, "activity")
                self._walk((type_, args, clauses))
                self._declare("result", name_, node, here)
                self._walk(compensate)
            case ast.Compensate(_, activity, args, clauses):
                self._refer(activity.text, activity.span, "activity")
                self._walk((args, clauses))
            case ast.ChildStmt(_, _, name_, type_, child, _, args):
                self._refer(child.text, child.span, "workflow")
                self._walk((type_, node.timeout, node.limit))
                self._arguments("workflow", child.text, args)
                self._declare("result", name_, node, here)
            case ast.RunTarget(_, workflow, _, run_id):
                self._refer(workflow.text, workflow.span, "workflow")
                self._walk(run_id)
            # ``send x = order(id).approve(args) with start (inputs)``: `start` has the inputs with which that run is
            # started if necessary.
            case ast.Send(_, name_, type_, target, _, args, start):
                self._walk((type_, target, args, node.timeout))
                self._arguments("workflow", target.workflow.text, start.args if start else ())
                self._declare("result", name_, node, here)
                self._walk(node.compensate)
            case ast.Subscribe(_, signal, key, since):
                self._use(signal.text, signal.span)
                self._walk((key, since))
            case ast.Unsubscribe(_, signal, key):
                self._use(signal.text, signal.span)
                self._walk(key)
            case ast.AwaitRun(_, target, name_, timeout, otherwise):
                self._walk((target, timeout, otherwise))
                self._declare("result", name_, node, here)
            case ast.AnswerStmt(_, name_, _, value):
                self._use(name_.text, name_.span)
                self._walk(value)
            # This starts the workflow anew, so its named arguments are the workflow's own inputs.
            case ast.Restart(_, args, _):
                for arg in args:
                    if arg.name is not None:
                        self._use(arg.name.text, arg.name.span)
                self._walk(args)
            case ast.SignalDef(_, name_) | ast.UpdateDef(_, name_):
                kind: Kind = "signal" if isinstance(node, ast.SignalDef) else "update"
                self._declare(kind, name_, node, here)
                self._children(node)
            case ast.QueryDef(_, name_, type_, value):
                self._declare("query", name_, node, here)
                self._walk((type_, value))
            case ast.CallbackStmt(_, name_, type_, clauses, request):
                self._walk((type_, request, clauses))
                self._declare("callback", name_, node, here)
            case ast.Await(_, source, name_, answer, timeout, otherwise):
                self._use(source.text, source.span)
                self._walk((timeout, otherwise))
                self._declare("result", name_, node, here)
                self._walk((answer, node.where))
            case _:
                return False
        return True

    def _nested(self, node: Any, scope: Span | None) -> bool:
        """Index a statement or an arm that contains blocks. Returns False for other nodes."""
        here = scope or Span(0, 0)
        match node:
            # ``on approve as vote { ... }`` in a `race`. The name `vote` is visible in this arm only.
            case ast.OnArm(_, source, name_, answer, block):
                self._use(source.text, source.span)
                self._blocks.append({})
                self._declare("result", name_, node, Span(node.span.start, block.span.end))
                self._walk((answer, node.where))
                self._block(block)
                self._blocks.pop()
            case ast.For(_, index, variable_, source_, key, parallel, block):
                self._walk(source_)
                self._blocks.append({})
                for name_ in (index, variable_):
                    self._declare("value", name_, node, Span(node.span.start, block.span.end))
                self._walk(key)
                self._block(block)
                self._blocks.pop()
                self._walk(parallel)
                # ``parallel collect xs`` names the list of all results, which is visible after the loop.
                self._declare("value", None if parallel is None else parallel.collect, node, here)
            case ast.Catch(_, names, variable_, block):
                for error_name in names:
                    self._refer(error_name.text, error_name.span, "error")
                self._block(block, ("value", variable_, node))
            case ast.Parallel(_, limit, least, tolerate, _, name_, branches):
                self._walk((limit, least, tolerate, branches))
                self._declare("value", name_, node, here)
            case ast.Race(_, name_, arms):
                self._walk(arms)
                self._declare("value", name_, node, here)
            case _:
                return False
        return True

    def _test_node(self, node: Any) -> bool:
        """Index a test or one of its steps. Returns False for other nodes."""
        match node:
            case ast.Mock(_, name_, answer_) | ast.MockTakes(_, name_, answer_):
                self._refer_mocked(name_.text, name_.span)
                self._walk((node.args, answer_))
            case ast.MockReal(_, name_):
                self._refer(name_.text, name_.span, "workflow")
            case ast.TestDef(workflow=None, steps=steps):  # A test of functions.
                self._walk(steps)
            case ast.TestDef(workflow=ast.Ident() as name_, steps=steps):
                self._refer(name_.text, name_.span, "workflow")
                self._blocks.append(self._test_scope(name_.text))
                for step in steps:
                    # ``given (total: 5)`` sets the inputs of the tested workflow.
                    if isinstance(step, ast.Given):
                        self._arguments("workflow", name_.text, step.args)
                    else:
                        self._walk(step)
                self._blocks.pop()
            # An event that a test sends to a child workflow: ``at 1h signal review(id: 1).approve()``.
            case (
                ast.SendSignal(args=parts, child=ast.ChildSelector() as child)
                | ast.CompleteCallback(answer=parts, child=ast.ChildSelector() as child)
            ):
                self._refer(child.workflow.text, child.workflow.span, "workflow")
                self._arguments("workflow", child.workflow.text, child.args)
                self._walk((parts, getattr(node, "response", None)))
            case ast.SendSignal(_, _, name_, args):
                self._use_message(name_)
                self._walk((args, node.response))
            case ast.Publish(_, name_, key, args):
                self._use_message(name_)
                self._walk((key, args))
            case ast.CompleteCallback(_, name_, answer_):
                self._use_message(name_)
                self._walk(answer_)
            case ast.ExpectFailure(_, name_, args):
                self._refer(name_.text, name_.span, "error")
                self._arguments("function", name_.text, args)
            case _:
                return False
        return True

    def _use_message(self, name: ast.Ident) -> None:
        """Record what a test's event names: `approve` of the tested workflow, or the child in `review.approve`."""
        if child := name.text.rpartition(".")[0]:
            self._refer(child, Span(name.span.start, name.span.start + len(child)), "workflow")
        else:
            self._use(name.text, name.span)

    def _test_scope(self, workflow: str) -> dict[str, Symbol]:
        """Return the symbols that a workflow's tests can use: checkpoints, signals, updates, callbacks, queries."""
        symbol = self._globals.get(("workflow", workflow))
        block = None if symbol is None else symbol.node.block
        if block is None:
            return {}
        return {
            member.name: member
            for member in self.symbols
            if member.kind in ("checkpoint", "signal", "update", "callback", "query")
            and _is_declared_in(member, block)
        }

    def _comprehension(self, node: ast.Comprehension) -> None:
        self._walk(node.source)
        self._blocks.append({})
        for name in ("index", "variable"):
            self._declare("value", getattr(node, name, None), node, node.span)
        self._walk(node.item)
        self._walk(node.condition)
        self._blocks.pop()


def _is_declared_in(symbol: Symbol, block: ast.Block) -> bool:
    """Return whether a symbol is local to a block, or to one that is nested in it."""
    return symbol.scope is not None and block.span.start <= symbol.scope.start <= block.span.end


def _dotted(node: ast.Expr) -> str:
    """Return an expression as a dotted name, or "" if it is neither a name nor a member access."""
    match node:
        case ast.Name(_, name):
            return name
        case ast.Member(_, base, name_):
            return f"{_dotted(base)}.{name_.text}"
        case _:
            return ""


def _type_part(name: ast.Ident) -> tuple[str, Span]:
    """Return the type in a pattern's name, and its span: `Status` of `Status.Open`, `t.Status` of `t.Status.Open`."""
    # A type is capitalized, and an import alias is not.
    words = 1 if name.text[0].isupper() else 2
    text = ".".join(name.text.split(".")[:words])
    return text, Span(name.span.start, name.span.start + len(text))


def outline(file: ast.File) -> Iterator[tuple[Kind, str, Span, Span]]:
    """Yield the kind, name, name span and full span of each top-level definition."""
    for item in file.items:
        kind = _DEFINED.get(type(item))
        if kind is not None and not isinstance(item, ast.TestDef):
            block = getattr(item, "block", None) or getattr(item, "takes", None)
            end = item.span.end if block is None else block.span.end
            yield kind, item.name.text, item.name.span, Span(item.span.start, end)
