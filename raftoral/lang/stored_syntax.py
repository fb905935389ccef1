"""Reads what only a stored source can contain: `retry never`, and a needless check for none.

A cluster may hold a version that an earlier release compiled from ``compute card.charge(id) retry never``, which the
grammar does not accept. Its runs are not affected, since they execute the stored, compiled program. But the debugger,
and a deploy that compares imports, compile the stored source again. `never` is not a reserved word, so programs can
also use it as a name.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from raftoral.lang.source import STRING_OR_COMMENT, Source

if TYPE_CHECKING:
    from raftoral.lang.diagnostics import Diagnostics

# Matches a brace, `retry never` or `policy NAME = never`. A `never` before `.`, `:` or `=` is a name.
_NEVER: Final = re.compile(
    r"[{}]|(?:(?<![\w.])retry\s+|(?P<policy>\bpolicy\s+\w+\s*=\s*))(?P<word>never)\b(?!\s*[.:=])"
)
_POLICY_NAMED_NEVER: Final = re.compile(r"\bpolicy\s+never\s*=")


def make_parseable(source: Source) -> Source:
    """Replace `never` as a retry count with `00001`, which means one attempt, and keeps all offsets."""
    text = source.text
    # Blank out strings and comments, at the same offsets, so that their words and braces do not count.
    masked = STRING_OR_COMMENT.sub(
        lambda token: (" " if token[0][0] == "#" else '"') * len(token[0]), text
    )
    is_name, depth = _POLICY_NAMED_NEVER.search(masked), 0
    for token in _NEVER.finditer(masked):
        if token["word"] is None:
            depth += 1 if token[0] == "{" else -1
        # `policy NAME = never` stands outside all braces, and `retry never` inside them. If the file has a policy with
        # the name `never`, then `retry never` refers to that.
        elif depth == 0 if token["policy"] else depth > 0 and not is_name:
            text = f"{text[: token.start('word')]}00001{text[token.end('word') :]}"
    return Source(source.path, text)


def has_needless_none_check(diagnostics: Diagnostics) -> bool:
    """Return whether a source handles none after a check has ruled it out.

    An example is ``x ?? 0`` inside ``if x is not none``, which is the error RWF0217. Release 0.1.0 accepted that for a
    `var`, whose type a check did not narrow.
    """
    return any(each.code == "RWF0217" for each in diagnostics.all())
