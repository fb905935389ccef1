"""The formatter of `.rwf`: produces the canonical layout for `raftoral fmt`, and for the hash of a deployed text.

The style is 100 columns, 2-space indents, one statement per line and at most one blank line in a row. The clauses of a
step go on separate lines if there are several or the line would be too long. A block stays on one line only if it is
the sole block of its statement, ends that statement, and contains one simple statement.

The output depends only on the tokens, comments and blank lines of the source, because line breaks are plain whitespace
in this language. Only commas are added or removed: a multi-line list ends in one, and a field has none unless the
parser needs it. There are three passes:

1. `_tokens` makes a `Tok` of each token, with the comments before it (``lead``) and after it (``trail``).
2. `_Layout` turns the parse tree into a *document* (`Doc`), which says where lines may break. A *rule* below is the
   name of a grammar rule, such as "args".
3. `layout.Printer` chooses the breaks.

In a document, `Cat` concatenates, and a `Group` is printed on one line if it fits. Otherwise it is *broken*: each
`Line` in it becomes a line break, and its `Broken` texts appear. On one line, `Line()` is a space and `Line("")` is
nothing. `Hard` always breaks the line.
"""

from __future__ import annotations

import functools
import re
from dataclasses import dataclass, field
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from lark import Token, Tree
from lark.exceptions import UnexpectedInput

from raftoral.lang import grammar
from raftoral.lang.layout import (
    Broken,
    Cat,
    Comment,
    Doc,
    Group,
    Hard,
    Indent,
    Line,
    Printer,
    Tok,
    Trail,
)
from raftoral.lang.parse import check_limits, parse

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from lark import Lark

    from raftoral.lang.diagnostics import Diagnostics
    from raftoral.lang.source import Source

WIDTH: Final = 100

LISTS: Final = frozenset(
    {"args", "params", "list_of", "map_of", "update", "decode", "shape_pattern"}
)
"""Rules with comma-separated items that allow a trailing comma."""

FIELDS: Final = {"record_def": "  ", "error_def": "  ", "enum_def": " "}
"""Rules whose braces contain fields or variants, and the separator to use if they fit on one line."""

MEMBERS: Final = frozenset({"field", "variant"})
"""The members of those rules. A comma after a member is dropped, unless `_Layout._needs_comma`."""

_AFTER_TYPE: Final = frozenset({"for", "if"})
_AFTER_DEFAULT: Final = _AFTER_TYPE | {"and", "else", "in", "is", "not", "or", "then"}
"""The names of fields that the parser reads as keywords after a type, and after a default value.

In ``{ a: Bool = x, or: Int }``, the comma must stay, or the parser would read ``x or``.
"""

# A *clause* is an option that follows a statement, such as `timeout 5s`. `_clauses` finds most by the names of their
# rules. These rules are laid out in the same way.
_OPTIONS: Final = frozenset(
    {
        "activity_option", "raises", "search", "retention", "compensate", "compensate_send", "compensate_cancel",
    }
)  # fmt: skip
# For each rule, the keywords and subrules before which a line may break. Here and below, a name such as "slice item" is
# not in the grammar. `_join_item` gives it to what stands between the brackets or commas of the rule "slice".
_BREAK_BEFORE: Final[dict[str, set[str]]] = {
    "require_stmt": {"else"},
    "approval_stmt": {"about"},
    "if_expr": {"then", "else"},
    "comp_arg": {"each"},
    "comprehension item": {"each"},
    "each": {"if"},
    "for_stmt": {"fan"},
    "retry_body": {"backoff", "jitter", "retry_on", "retry_never"},
    "alternatives": {"|"},
}
# The parts of a comprehension. They have no group of their own, so they break when the brackets around them do.
_UNGROUPED_RULES: Final = frozenset({"comp_arg", "comprehension item", "each"})
# The first words, or the rules, of the statements that may stand in a one-line block.
_SIMPLE_STATEMENTS: Final = frozenset(
    {
        "return",
        "fail",
        "give",
        "break",
        "continue",
        "log",
        "sleep",
        "undo",
        "assign_stmt",
        "answer_stmt",
        "cancel_stmt",
        "subscribe_stmt",
        "unsubscribe_stmt",
    }
)
# The level of each binary operator. Any other one is a comparison.
_PRECEDENCE: Final = {"+": "sum", "-": "sum", "*": "product", "/": "product", "//": "product",
                    "%": "product", "or": "or", "and": "and", "??": "coalesce"}  # fmt: skip
# The rules of binary operators.
_CHAINS: Final = frozenset({"binary", "or_", "and_", "coalesce", "in_", "not_in"})
# Rules whose tokens are printed without spaces between them, except after a comma.
_TIGHT: Final = frozenset({"named_type", "neg", "index", "slice", "slice item", "pattern_literal"})
_NO_SPACE_BEFORE: Final = frozenset({",", ")", "]", ".", "?.", ":", "?", ".."})
_NO_SPACE_AFTER: Final = frozenset({"(", "[", ".", "?.", "..", "..."})
_CLOSING: Final = {"(": ")", "[": "]", "{": "}"}
_COMMENT = re.compile(r"#[^\n]*")


def format_source(source: Source, diagnostics: Diagnostics) -> str | None:
    """Return the canonical layout of a source that has been through `Source.clean`.

    On a syntax error, adds it to ``diagnostics`` and returns None. Formatting is idempotent.
    """
    if not check_limits(source, diagnostics):
        return None
    parser = _parser()
    try:
        tree = parser.parse(source.text, start="start")
    except UnexpectedInput:
        # This parser only builds a tree. The compiler's parser explains the error.
        parse(source, diagnostics)
        assert diagnostics.has_errors
        return None
    tokens = _tokens(tree, source.text)
    printer = Printer(WIDTH)
    text = printer.print(_Layout(tokens).document(tree))
    expected = [token for token in tokens.values() if token.text != ","]
    assert [token for token in printer.tokens if token.text != ","] == expected, "a token was lost"
    return text


@functools.cache
def _parser() -> Lark:
    return grammar.build(None)


@functools.cache
def _clauses() -> frozenset[str]:
    """Return the names of the grammar rules that are clauses of a statement."""
    rules = [rule for rule in _parser().rules if rule.origin.name.endswith("clause")]
    return frozenset(rule.alias or rule.origin.name for rule in rules)


# ------------------------------------------------------------------ tokens and their comments
def _walk(tree: Tree[Token]) -> Iterator[Token]:
    """Yield the tokens of a tree in source order, without recursion."""
    todo: list[Any] = [tree]
    while todo:
        node = todo.pop()
        if isinstance(node, Token):
            yield node
        elif node is not None:
            todo.extend(reversed(node.children))


def _tokens(tree: Tree[Token], text: str) -> dict[int, Tok]:
    """Return the tokens by offset, with their comments attached, plus a token for the end of the file."""
    by_offset: dict[int, Tok] = {}
    last: Tok | None = None
    position = 0
    for token in [*_walk(tree), Token("$END", "", len(text))]:
        start = token.start_pos or 0
        tok = Tok(text[start : start + len(token.value)], token.type)
        for comment in _COMMENT.finditer(text, position, start):
            space = text[position : comment.start()]
            # A comment on the line of the previous token trails that token. Any other leads the next one.
            if last is not None and "\n" not in space:
                last.trail.append(comment[0].rstrip())
            else:
                tok.lead.append(Comment(comment[0].rstrip(), space.count("\n") > 1))
            position = comment.end()
        # Only whitespace is left before the token, so two newlines in it make a blank line.
        tok.blank = text.count("\n", position, start) > 1
        by_offset[start] = last = tok
        position = start + len(token.value)
    return by_offset


# ------------------------------------------------------------------ laying out the tree, bottom-up
@dataclass(slots=True, eq=False)
class _Block:
    """A block of statements. ``leaf`` is true if it may be printed on one line."""

    group: Group
    close: Tok
    leaf: bool


@dataclass(slots=True, eq=False)
class _Piece:
    """A laid-out node of the parse tree: its document, and the details that the enclosing rule needs.

    ``first`` and ``last`` are its outer tokens, ``items`` its arguments or parameters if it is such a list, and
    ``blocks`` the statement blocks in it.
    """

    rule: str
    first: Tok
    last: Tok
    doc: Doc
    items: list[_Piece] = field(default_factory=list)
    blocks: list[_Block] = field(default_factory=list)
    # A chain of operators of equal precedence, such as `a + b - c`, breaks at every operator or at none.
    precedence: str = ""
    # For such a chain, its first operand, and the operators and operands that follow it.
    chain: tuple[Doc, list[Doc]] | None = None


_Child: TypeAlias = "_Piece | Tok"


class _Layout:
    """Converts the parse tree of one source to a document."""

    def __init__(self, tokens: dict[int, Tok]) -> None:
        self._tokens = tokens
        self._end = tokens[max(tokens)]
        # The text of the following token, by the id of each token.
        self._word_after = {id(one): other.text for one, other in pairwise(tokens.values())}

    def document(self, tree: Tree[Token]) -> Doc:
        """Return the document of a whole file."""
        pieces: dict[int, _Piece | None] = {}
        # Lark yields children before their parents, so each child's piece is ready. A node without tokens, such as
        # empty arguments, gets None.
        for node in tree.iter_subtrees():
            children: list[_Child] = []
            for child in node.children:
                if isinstance(child, Token):
                    children.append(self._tokens[child.start_pos or 0])
                elif (piece := pieces.get(id(child))) is not None:
                    children.append(piece)
            if node is tree:
                return self._members(children, Hard, self._end, fold=False)
            pieces[id(node)] = self._piece(str(node.data), children) if children else None
        raise AssertionError("a tree ends in its root")

    def _piece(self, rule: str, children: list[_Child]) -> _Piece:
        if rule in _CHAINS:
            return self._lay_out_chain(rule, children)
        if rule in ("args", "params"):
            # The parentheses belong to the enclosing rule, which lays these items out in `_bracket`.
            items = self._items(rule, children)
            return _Piece(rule, _first(children[0]), _last(children[-1]), doc="", items=items)
        if rule in MEMBERS and _text(children[-1]) == "," and not self._needs_comma(children):
            _drop_comma(children.pop(), children[-1])
        return self._lay_out_sequence(rule, children)

    def _needs_comma(self, member: list[_Child]) -> bool:
        """Return whether the name of the next field would be read as part of a member that lacks its comma."""
        has_default = any(_text(child) == "=" for child in member)
        return self._word_after[id(member[-1])] in (_AFTER_DEFAULT if has_default else _AFTER_TYPE)

    def _lay_out_chain(self, rule: str, children: list[_Child]) -> _Piece:
        """Lay out a chain of operators. If it does not fit, it breaks before each operator."""
        # `operators` is one token, or the two words of `not in`.
        left, *operators, right = children
        precedence = _PRECEDENCE.get(_text(operators[0]), "comparison")
        head: Doc = _doc(left)
        rest: list[Doc] = []
        may_chain = precedence != "comparison"
        if isinstance(left, _Piece) and left.chain and left.precedence == precedence and may_chain:
            # `a + b - c` is parsed as `(a + b) - c`. Append `- c` to the list of `a + b`, so that both operators are in
            # one group. This changes the document of `a + b` too, but that one is not printed.
            head, rest = left.chain
        rest.append(Line())
        for operator in operators:
            rest += [_doc(operator), " "]
        rest.append(_doc(right))
        doc = Group(Cat([head, Indent(Cat(rest))]))
        return _Piece(
            rule, _first(left), _last(right), doc, precedence=precedence, chain=(head, rest)
        )

    def _lay_out_sequence(self, rule: str, children: list[_Child]) -> _Piece:
        """Lay out the children in sequence, with brackets as groups and clauses at the end.

        In ``compute x = f(a) retry 3 timeout 5s``, the line may first break before `retry`. What comes before that
        point is collected in ``parts``, and the rest in ``tail``, which is indented if it breaks.
        """
        parts: list[Doc] = []
        tail: list[Doc] = []
        blocks: list[_Block] = []
        # The last token that has been laid out.
        before: Tok | None = None
        clauses = index = 0
        while index < len(children):
            child = children[index]
            end = index + 1
            # A body in braces (`takes { ... }` lists a workflow's messages) must not be indented with the clauses
            # before it. Leave it for the second loop.
            if tail and isinstance(child, _Piece) and child.rule in ("block", "takes"):
                break
            # First the separator: a possible break, which starts or continues the `tail`, or else a space or nothing.
            # No line breaks before the first child. `tail or parts` is the list that is being filled.
            is_clause = index > 0 and _rule(child) in _clauses() | _OPTIONS
            clauses += is_clause
            if is_clause or (index > 0 and _may_break_before(rule, child, children[index - 1])):
                tail.append(Line())
            else:
                (tail or parts).append(_space(rule, before, _first(child)))
            # Then the child. An opening bracket is laid out together with everything up to its closing one.
            if _text(child) in _CLOSING:
                end = _end_of_bracket(children, index)
                inner = children[index + 1 : end - 1]
                doc = self._bracket(rule, _first(child), inner, _last(children[end - 1]), blocks)
            else:
                doc = _doc(child)
                blocks += child.blocks if isinstance(child, _Piece) else []
            (tail or parts).append(doc)
            before = _last(children[end - 1])
            index = end
        whole: Doc = Cat(parts)
        if tail:
            whole = _with_clauses(rule, parts, tail, clauses)
        # If the loop above has stopped at a body, add that now. The `Line` goes into the header's group, so the body
        # starts on a new line if the header breaks.
        for child in children[index:]:
            assert isinstance(child, _Piece)
            assert isinstance(whole, Group)
            whole.part = Cat([whole.part, Line()])
            whole = Cat([whole, child.doc])
            blocks += child.blocks
        return _Piece(rule, _first(children[0]), _last(children[-1]), whole, blocks=blocks)

    # -------------------------------------------------------------- brackets
    def _bracket(
        self, rule: str, opening: Tok, inner: list[_Child], close: Tok, blocks: list[_Block]
    ) -> Doc:
        """Lay out a pair of brackets and its contents. Statement blocks inside it are appended to ``blocks``."""
        # Braces hold statements or fields, except those of a map, which are laid out like a list.
        if opening.text == "{" and rule not in LISTS:
            return self._braces(rule, opening, inner, close, blocks)
        # Arguments and parameters arrive as one piece, which `_piece` has already split into items.
        if len(inner) == 1 and isinstance(inner[0], _Piece) and inner[0].items:
            rule, items = inner[0].rule, inner[0].items
        else:
            items = self._items(rule, inner)
        for item in items:
            blocks += item.blocks
        if not items and not close.lead:
            return Cat([opening, close])
        # The grammar allows no comma after a comprehension that is an argument, as in `sum(x for x in xs)`.
        ends_in_comma = rule in LISTS and not any(item.rule == "comp_arg" for item in items)
        parts: list[Doc] = [Line("")]
        for number, item in enumerate(items):
            last = number == len(items) - 1
            parts += [item.doc, _detach_trailing(item.last)]
            if last:
                parts.append(Broken(",") if ends_in_comma else "")
            else:
                parts.append(",")
            parts.append("" if last else Line())
        # Comments before the closing bracket are indented like the items. Take them off the token, or it would print
        # them again.
        for comment in close.lead:
            parts += [Hard(), comment]
        close.lead = []
        return Cat([Group(Cat([opening, Indent(Cat(parts)), Line("")])), close])

    def _items(self, rule: str, children: list[_Child]) -> list[_Piece]:
        """Split the children at commas. Comments on a comma move to the preceding item."""
        items: list[_Piece] = []
        item: list[_Child] = []
        for child in children:
            if _text(child) == "," and isinstance(child, Tok):
                items.append(self._join_item(rule, item))
                _drop_comma(child, items[-1])
                item = []
            else:
                item.append(child)
        if item:
            items.append(self._join_item(rule, item))
        return items

    def _join_item(self, rule: str, item: list[_Child]) -> _Piece:
        if len(item) == 1 and isinstance(item[0], _Piece):
            return item[0]
        return self._lay_out_sequence(f"{rule} item", item)

    def _braces(
        self, rule: str, opening: Tok, inner: list[_Child], close: Tok, blocks: list[_Block]
    ) -> Doc:
        """Lay out the contents of braces: fields, or statements with one per line."""
        if not inner and not close.lead:
            return Cat([opening, close])
        has_fields = rule in FIELDS
        space: Callable[[bool], Doc] = functools.partial(Line, FIELDS[rule]) if has_fields else Hard
        content = self._members(inner, space, close, fold=not has_fields)
        group = Group(Cat([opening, Indent(Cat([Line(), content])), Line()]), broken=not has_fields)
        if not has_fields:
            leaf = len(inner) == 1 and isinstance(inner[0], _Piece) and _is_leaf(inner[0])
            blocks.append(_Block(group, close, leaf))
        return Cat([group, close])

    def _members(
        self, members: Sequence[_Child], space: Callable[[bool], Doc], close: Tok, *, fold: bool
    ) -> Doc:
        """Lay out members with the comments and blank lines between them, and the comments before ``close``.

        ``space`` builds the separator, given whether the source has a blank line there. With ``fold``, a member's
        block may be printed on one line.
        """
        parts: list[Doc] = []
        for member in members:
            first = _first(member)
            # A member starts at its first leading comment, if it has any. Print those comments here, and take them off
            # the token, or it would print them again.
            blank = first.lead[0].blank if first.lead else first.blank
            if parts:
                parts.append(space(blank))
            for number, comment in enumerate(first.lead, 1):
                following = first.lead[number] if number < len(first.lead) else first
                parts += [comment, Hard(following.blank)]
            first.lead = []
            if fold and isinstance(member, _Piece):
                _allow_one_line_block(member)
            parts += [_doc(member), _detach_trailing(_last(member))]
        for comment in close.lead:
            if parts:
                parts.append(Hard(comment.blank))
            parts.append(comment)
        close.lead = []
        return Cat([*parts, close]) if close is self._end else Cat(parts)


def _may_break_before(rule: str, child: _Child, before: _Child) -> bool:
    """Return whether a line may break before ``child``."""
    if (_rule(child) or _text(child)) in _BREAK_BEFORE.get(rule, ()):
        return True
    # The rule "names" is a list of names without brackets, which may break after each comma.
    return rule == "names" and _text(before) == ","


def _with_clauses(rule: str, parts: list[Doc], tail: list[Doc], clauses: int) -> Doc:
    """Lay out a head and its clauses. Several clauses get a line each; those of a definition break as a group."""
    if rule in _UNGROUPED_RULES:
        return Cat([*parts, *tail])
    if rule.endswith("_def"):
        # `tail[0]` is the break before the first clause. With the rest in a group of their own, the clauses of a
        # definition first move to the next line together, and get a line each only if they do not fit there.
        tail = [tail[0], Group(Cat(tail[1:]))]
        clauses = 0
    return Group(Cat([*parts, Indent(Cat(tail))]), broken=clauses > 1)


def _is_leaf(member: _Piece) -> bool:
    """Return whether a statement is simple enough for a one-line block."""
    return not member.blocks and (
        member.first.text in _SIMPLE_STATEMENTS or member.rule in _SIMPLE_STATEMENTS
    )


def _allow_one_line_block(member: _Piece) -> None:
    """Allow a statement's block on one line if it is its only block, comes last and has one simple statement."""
    match member.blocks:
        case [_Block(group, close, leaf=True)] if close is member.last:
            group.broken = False
        case _:
            pass


def _detach_trailing(last: Tok) -> Doc:
    """Detach the trailing comments of a token that ends its line anyway, so that they force no break."""
    trail, last.trail = tuple(last.trail), []
    return Trail(trail) if trail else ""


def _drop_comma(comma: _Child, before: _Child) -> None:
    """Drop a comma, which the layout may add again, and move its comments to the preceding token."""
    assert isinstance(comma, Tok)
    _last(before).trail += [comment.text for comment in comma.lead] + comma.trail


def _end_of_bracket(children: list[_Child], number: int) -> int:
    """Return the index after the bracket that closes the one at ``number``."""
    wanted = _CLOSING[_text(children[number])]
    return next(n for n in range(number, len(children)) if _text(children[n]) == wanted) + 1


def _space(rule: str, before: Tok | None, after: Tok) -> str:
    """Return the separator between two adjacent tokens: a space or nothing."""
    if before is None or after.text in _NO_SPACE_BEFORE or before.text in _NO_SPACE_AFTER:
        return ""
    if rule in _TIGHT and before.text != ",":
        return ""
    # A parenthesis sticks to what is called, as in `f(x)`, but not to a keyword or an operator, as in `given (x)`.
    # NAME and UNAME are the kinds of identifiers. `decode` is a keyword, but is written like a call.
    is_callee = rule == "decode" or before.kind in ("NAME", "UNAME") or before.text in (")", "]")
    return "" if after.text == "(" and is_callee else " "


def _first(child: _Child) -> Tok:
    return child if isinstance(child, Tok) else child.first


def _last(child: _Child) -> Tok:
    return child if isinstance(child, Tok) else child.last


def _doc(child: _Child) -> Doc:
    return child if isinstance(child, Tok) else child.doc


def _rule(child: _Child) -> str:
    return "" if isinstance(child, Tok) else child.rule


def _text(child: _Child) -> str:
    return child.text if isinstance(child, Tok) else ""
