"""The Pygments lexer for `.rwf`, used by editors, the console, the debugger, and Sphinx or MkDocs pages.

It is registered as ``rwf`` under the entry point ``pygments.lexers``, and accepts invalid source too. Keywords
that add to a run's history are `Keyword.Reserved`, so that a style can emphasize them.

The rules of a state are tried in order. The ``CONTEXTUAL_`` patterns match words such as `send`, which are keywords
only in certain surroundings, and names elsewhere.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Final

from pygments import token as t
from pygments.lexer import RegexLexer, bygroups, include, words
from pygments.lexers import get_lexer_by_name

from raftoral.lang.words import (
    CAPITALIZED_FIELD,
    CLAUSES,
    CONSTANTS,
    CONTEXTUAL_CLAUSES,
    CONTEXTUAL_EFFECTS,
    CONTEXTUAL_TESTING,
    CONTEXTUAL_VERDICTS,
    CONTROL,
    DEFINITIONS,
    EFFECTS,
    OPERATORS,
    TESTING,
    TYPES,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

# A word before a colon, or before a single `=`, is a name even if it is spelt like a keyword.
_NAMED = r"(?=[ \t\r\n]*(?::|=(?![=>])))"
_TIMESTAMP = r"\d{4}-\d\d-\d\d[Tt]\d\d:\d\d(?::\d\d(?:\.\d+)?)?(?:[Zz]|[+-]\d\d:?\d\d)?\b"


def _words(group: tuple[str, ...]) -> words:
    return words(group, r"\b", r"\b")


class RwfLexer(RegexLexer):
    """Highlights `.rwf` source."""

    name = "Raftoral workflow"
    aliases: ClassVar = ["rwf"]
    filenames: ClassVar = ["*.rwf"]
    mimetypes: ClassVar = ["text/x-rwf"]

    tokens: ClassVar[dict[str, Any]] = {
        "root": [
            (r"##[^\n]*", t.String.Doc),
            (r"#[^\n]*", t.Comment.Single),
            (r'"""', t.String, "long"),
            (r'"', t.String, "string"),
            include("expression"),
        ],
        "expression": [
            (r"\s+", t.Whitespace),
            (_TIMESTAMP, t.Literal.Date),
            # Money (9.99EUR), a duration (1h30m), a percentage, a decimal and an integer.
            (r"\d[\d_]*(?:\.\d+)?[A-Z]{3}\b", t.Number.Decimal),
            (r"(?:\d+(?:ms|w|d|h|m|s))+\b", t.Literal.Date),
            (r"\d+%", t.Number.Integer),
            (r"\d[\d_]*\.\d+", t.Number.Decimal),
            (r"\d[\d_]*", t.Number.Integer),
            # A word after `.` or `?.` is a member's name, and never a keyword.
            (r"\??\.(?=\s*[a-z_])", t.Operator, "member"),
            (r"[a-z_]\w*" + _NAMED, t.Name.Variable),
            # These two are also keywords, as in `while c max 10`.
            (r"(?:min|max)(?=\()", t.Name.Function),
            (CONTEXTUAL_EFFECTS, t.Keyword.Reserved),
            (CONTEXTUAL_CLAUSES, t.Keyword),
            # `mock NAME real`
            (
                CONTEXTUAL_TESTING,
                bygroups(  # type: ignore[no-untyped-call]
                    t.Keyword.Namespace, t.Whitespace, t.Name, t.Whitespace, t.Keyword.Namespace
                ),
            ),
            # `resolve "PATH" again`, in a test.
            (CONTEXTUAL_VERDICTS, t.Keyword.Namespace),
            (CAPITALIZED_FIELD, t.Name.Variable),
            (_words(EFFECTS), t.Keyword.Reserved),
            (_words(CONTROL), t.Keyword),
            (_words(CLAUSES), t.Keyword.Pseudo),
            (_words(DEFINITIONS), t.Keyword.Declaration),
            (_words(TESTING), t.Keyword.Namespace),
            (_words(OPERATORS), t.Operator.Word),
            (_words(CONSTANTS), t.Keyword.Constant),
            # The name of a built-in type, if it is followed by something that can follow a type.
            (words(TYPES, r"\b", r"(?=\s*(?:[<>?,){=]|$|\n| ))"), t.Keyword.Type),
            (r"[a-z_]\w*(?=\()", t.Name.Function),
            (r"[A-Z]\w*", t.Name.Class),
            (r"[a-z_]\w*", t.Name),
            (r"->|\.\.\.?|\?\.|\?\?|//|[=!<>]=|[-+*/%<>=?|]", t.Operator),
            (r"[\[\](){},:.]", t.Punctuation),
        ],
        "string": [
            (r'"', t.String, "#pop"),
            (r"\n", t.Error, "#pop"),
            include("inside"),
            (r'[^"\\{\n]+', t.String),
        ],
        "long": [(r'"""', t.String, "#pop"), include("inside"), (r'[^"\\{]+|"', t.String)],
        # Escapes and interpolations, in both kinds of string. "hole" is the code in an interpolation's braces.
        "inside": [
            (r"\\u\{[0-9A-Fa-f]+\}|\\.", t.String.Escape),
            # A brace opens an interpolation only if its `}` follows on the same line, perhaps after quoted strings.
            (r'\{(?=(?>(?:[^{}\n"]|"[^{}\n"]*")*)\})', t.String.Interpol, "hole"),
            (r"\{", t.String),
        ],
        "member": [(r"\s+", t.Whitespace), (r"[a-z_]\w*", t.Name.Attribute, "#pop")],
        "hole": [(r"\}", t.String.Interpol, "#pop"), include("expression")],
    }


_EDITOR_TYPES: Final[tuple[tuple[Any, str, tuple[str, ...]], ...]] = (
    (t.Keyword.Reserved, "keyword", ("async",)),
    (t.Keyword.Type, "type", ()),
    (t.Keyword, "keyword", ()),
    (t.Operator.Word, "keyword", ()),
    (t.Operator, "operator", ()),
    (t.Name.Function, "function", ()),
    (t.Name.Class, "type", ()),
    (t.Name.Attribute, "property", ()),
    (t.Name, "variable", ()),
    (t.String.Doc, "comment", ("documentation",)),
    (t.Comment, "comment", ()),
    (t.String.Interpol, "operator", ()),
    (t.String, "string", ()),
    (t.Number, "number", ()),
    (t.Literal.Date, "number", ()),
)
"""Maps Pygments token types to an editor's token type and modifiers. The first match wins."""


def pieces(text: str, *, python: bool = False) -> Iterator[tuple[int, str, str, tuple[str, ...]]]:
    """Yield the offset, text, type and modifiers of each token to highlight. Punctuation is skipped.

    The text is `.rwf`, or Python if ``python`` is set.
    """
    for start, token, value in (
        get_lexer_by_name("python") if python else RwfLexer()
    ).get_tokens_unprocessed(text):
        for token_type, kind, marks in _EDITOR_TYPES:
            if token in token_type:
                yield start, value, kind, marks
                break
