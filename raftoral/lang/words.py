"""The keywords of the `.rwf` workflow language by category, for syntax highlighters.

A test checks that each keyword of the grammar is in exactly one group. The ``CONTEXTUAL_`` patterns are for words that
are keywords only in certain surroundings, and may be names elsewhere.
"""

from __future__ import annotations

from typing import Final

EFFECTS: Final = (
    "await", "call", "callback", "cancel", "checkpoint", "compute", "log", "parallel", "race",
    "restart", "saga", "sleep", "start", "undo",
)  # fmt: skip
"""Keywords of the statements that write events to a run's history."""

CONTEXTUAL_EFFECTS: Final = (
    r"\b(?:send(?=[ \t]+[a-z_][\w.]*[ \t]*(?:[(:]|=(?!=)|version\b))"
    r"|(?:un)?subscribe(?=[ \t]+[a-z_]\w*[ \t]*\()"
    r"|approval(?=[ \t]+[a-z_]\w*[ \t]*:)"
    r"|answer(?=[ \t]+\w+[ \t]+(?:with|fails)\b))"
)
"""Matches `send`, `subscribe`, `unsubscribe`, `approval` and `answer` where they start a statement."""

CONTEXTUAL_CLAUSES: Final = (
    r"(?<![\w.])(?:about|(?:id_)?retention|clock|publish)"
    r"(?=[ \t]+(?!(?:and|else|for|if|in|is|not|or|then)\b)[\w\"])"
)
"""Matches `about`, `retention`, `id_retention`, `clock` and `publish` where a value follows them."""

CONTEXTUAL_TESTING: Final = r"\b(mock)([ \t]+)([\w.]+)([ \t]+)(real)\b"
"""Matches ``mock NAME real``, the only place where `real` is a keyword."""

CONTEXTUAL_VERDICTS: Final = r'\b(?:resolve(?=[ \t]+")|(?<=" )again\b)'
"""Matches the keywords of ``resolve "PATH" again``, by which a test plays an operator who decides about a step."""

CAPITALIZED_FIELD: Final = r"(?<!const )(?<!\[)\b[A-Z]\w*(?=:)"
"""Matches a capitalized name that is a field or a key, and no type."""

CONTROL: Final = (
    "branch", "break", "case", "catch", "collect", "continue", "else", "fail", "finally", "for",
    "give", "if", "match", "require", "return", "then", "try", "while",
)  # fmt: skip

CLAUSES: Final = (
    "after", "answer", "as", "at_most_once", "backoff", "by", "close", "compensate", "deadline",
    "factor", "heartbeat", "idempotent", "jitter", "key", "limit", "max", "min", "on", "outcomes",
    "raises", "retry", "search", "timeout", "tolerate", "until", "version", "with",
)  # fmt: skip

DEFINITIONS: Final = (
    "activity", "const", "enum", "error", "fn", "import", "let", "policy", "query", "record",
    "signal", "test", "update", "var", "workflow",
)  # fmt: skip

TESTING: Final = (
    "at", "crash", "expect", "fails", "failure", "given", "mock", "returns", "takes", "times",
)  # fmt: skip

OPERATORS: Final = ("and", "decode", "in", "is", "not", "or")

CONSTANTS: Final = ("false", "none", "true")

TYPES: Final = (
    "bool", "bytes", "decimal", "duration", "int", "json", "list", "map", "money", "string",
    "timestamp",
)  # fmt: skip
"""Names of the built-in types. They are not keywords, but are highlighted too."""

GROUPS: Final = {
    "effects": EFFECTS,
    "control": CONTROL,
    "clauses": CLAUSES,
    "definitions": DEFINITIONS,
    "testing": TESTING,
    "operators": OPERATORS,
    "constants": CONSTANTS,
}
