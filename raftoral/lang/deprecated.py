"""Support for deprecated syntax: `retry never` and `contains(xs, x)`.

Both compile to the same meaning hash as in the release that offered them. Each use produces a warning with a fix,
which `fmt` applies. Neither word is in the grammar, so programs can use both as names.

That release also did not narrow the type of a `var` after a none check, so its programs may handle none where
none is impossible. If those are the only errors in a source, it is checked by the old rule and they become
warnings.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

from raftoral.lang import ast
from raftoral.lang.builtins import NAMES
from raftoral.lang.diagnostics import Diagnostic, replacing
from raftoral.lang.node import changed
from raftoral.lang.source import QUIET, Source, Span, quiet_text

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

_CODE: Final = "RWF0507"

_NEVER: Final = re.compile(
    r"[{}]|(?:(?<![\w.])retry\s+|(?P<policy>\bpolicy\s+\w+\s*=\s*))(?P<word>never)\b(?!\s*[.:=])"
)
_POLICY_NAMED_NEVER: Final = re.compile(r"\bpolicy\s+never\s*=")
_TIGHT: Final = frozenset({"+", "-", "*", "/", "//", "%"})
"""Operators that bind more tightly than `in`. Those in `_LOOSE` bind less tightly."""
_LOOSE: Final = frozenset({"and", "or", "??", "not"})


def may_be_in(source: Source) -> bool:
    """Return whether a source might contain deprecated syntax. This is only a quick filter."""
    return "never" in source.text or "contains" in source.text


def parseable(source: Source) -> Source:
    """Replace `never` as a retry count with `00001`, which the parser accepts and which keeps all offsets."""
    text = source.text
    for start, end in _nevers(text):
        text = f"{text[:start]}00001{text[end:]}"
    return source if text is source.text else Source(source.path, text)


def _nevers(text: str) -> Iterator[Span]:
    if "never" not in text:
        return
    quiet = QUIET.sub(lambda found: (" " if found[0][0] == "#" else '"') * len(found[0]), text)
    is_name, depth = _POLICY_NAMED_NEVER.search(quiet), 0
    for found in _NEVER.finditer(quiet):
        if found["word"] is None:
            depth += 1 if found[0] == "{" else -1
        elif depth == 0 if found["policy"] else depth > 0 and not is_name:
            yield Span(*found.span("word"))


def warnings(file: ast.File, source: Source) -> Iterator[Diagnostic]:
    """Yield a warning for each use of deprecated syntax."""
    for span in _nevers(source.text):
        advice = "one attempt is written `1`, and is the default"
        fixes = replacing(span, "1", safe=True)
        yield Diagnostic(
            _CODE, "`never` is deprecated", span, advice, severity="warning", fixes=fixes
        )
    if "contains" not in source.text:
        return
    nodes = list(_walk(file))
    if any(isinstance(one, ast.FnDef) and one.name.text == "contains" for one, _ in nodes):
        return
    for one, parent in nodes:
        match one:
            case ast.Call(_, ast.Name(_, "contains"), (ast.Arg(_, None), ast.Arg(_, None))):
                yield _contains(one, parent, source.text)
            case _:
                pass


def needless_tests(found: Iterable[Diagnostic]) -> list[Diagnostic]:
    """Return all errors as warnings if any of them is about a redundant none check; otherwise return []."""
    errors = [one for one in found if one.severity == "error"]
    if not any("never none" in f"{one.message} {one.label}" for one in errors):
        return []
    note = "handling none again after a variable was tested for it is deprecated"
    return [changed(one, code=_CODE, severity="warning", notes=(note,), fixes=()) for one in errors]


def _contains(call: ast.Call, parent: object, text: str) -> Diagnostic:
    message, advice = "`contains(xs, x)` is deprecated", "write `x in xs`"
    whole, part = (arg.value for arg in call.args)
    pieces = _arguments(text[call.callee.span.end : call.span.end])
    if pieces is None or _numbered(whole) & _numbered(part):
        note = "`fmt` leaves this call, because swapping its arguments changes the meaning hash; rewrite it in a new version"
        return Diagnostic(_CODE, message, call.span, advice, notes=(note,), severity="warning")
    span, operator = call.span, "in"
    if isinstance(parent, ast.Unary) and text[parent.span.start : span.start].strip() == "not":
        span, operator = parent.span, "not in"
    new = f"{_operand(part, pieces[1])} {operator} {_operand(whole, pieces[0])}{pieces[2]}"
    if isinstance(parent, ast.IsNone | ast.IsShape) or (
        isinstance(parent, ast.Binary) and parent.operator not in _LOOSE
    ):
        new = f"({new})"
    fixes = replacing(span, new, safe=True)
    return Diagnostic(_CODE, message, call.span, advice, severity="warning", fixes=fixes)


def _arguments(text: str) -> tuple[str, str, str] | None:
    """Split ``(a, b)`` into both arguments, each with its comments, and the comments outside them."""
    quiet = quiet_text(text)
    if not quiet.lstrip().startswith("("):
        return None
    cuts, depth = [quiet.index("(")], 0
    for found in re.finditer(r"[()\[\]{},]", quiet):
        depth += (found[0] in "([{") - (found[0] in ")]}")
        if (found[0], depth) in ((",", 1), (")", 0)):
            cuts.append(found.start())
    first, second = text[cuts[0] + 1 : cuts[1]], text[cuts[1] + 1 : cuts[2]]
    return _trimmed(first), _trimmed(second), _trimmed(text[: cuts[0]] + text[cuts[2] + 1 : -1])


def _trimmed(text: str) -> str:
    """Strip surrounding whitespace, but keep the newline that ends a trailing comment."""
    text = text.strip()
    last = [*QUIET.finditer(text)][-1:]
    return text + "\n" * any(one[0][0] == "#" and one.end() == len(text) for one in last)


def _operand(node: ast.Expr, text: str) -> str:
    """Return the source of an expression as an operand of `in`, in parentheses if needed."""
    match node:
        case ast.Binary(_, operator) | ast.Unary(_, operator):
            return text if operator in _TIGHT else f"({text})"
        case ast.Choice() | ast.IsNone() | ast.IsShape():
            return f"({text})"
        case _:
            return text


def _numbered(node: ast.Expr) -> set[type]:
    """Return the node types in an expression that the IR numbers in source order."""
    found: set[type] = set()
    for one, _ in _walk(node):
        match one:
            case ast.Call(_, ast.Name(_, name)) if name in NAMES or name == "contains":
                pass
            case ast.Call(_, ast.TypeName()):
                pass
            case ast.Call() | ast.Comprehension():
                found.add(type(one))
            case _:
                pass
    return found


def _walk(root: object) -> Iterator[tuple[object, object]]:
    """Yield each node of a tree with its parent."""
    todo: list[tuple[Any, object]] = [(root, None)]
    while todo:
        one, parent = todo.pop()
        if type(one) is tuple:
            todo += ((each, parent) for each in one)
        elif type(one).__module__.startswith(ast.__name__):
            yield one, parent
            todo += ((getattr(one, name), one) for name in one.__match_args__)
