"""Compare Python definitions deployed by commit a8fbda7, which identified a workflow by its tokens.

This module is only imported for such definitions.
"""

from __future__ import annotations

import io
import tokenize
from functools import lru_cache
from typing import Final

_LAYOUT: Final = frozenset(
    {tokenize.COMMENT, tokenize.NL, tokenize.NEWLINE, tokenize.ENCODING, tokenize.ENDMARKER}
)
_RENAMED: Final = {
    "Call": "CallWorkflow",
    "Start": "StartWorkflow",
    "Receive": "ReceiveSignal",
    "Restart": "ContinueAsNew",
}
"""Replacing a deprecated name does not count as a code change."""


@lru_cache(256)
def is_same_code(deployed: str, local: str) -> bool:
    """Return whether two function sources differ only in comments, layout and deprecated names.

    The stored hash is not used, because for functions with f-strings it depends on the Python version.
    """
    try:
        return _tokens(deployed) == _tokens(local)
    except (tokenize.TokenError, SyntaxError):
        return deployed == local


def _tokens(source: str) -> list[tuple[int, str]]:
    return [
        (kind, "" if kind == tokenize.INDENT else _RENAMED.get(text, text))
        for kind, text, *_ in tokenize.generate_tokens(io.StringIO(source).readline)
        if kind not in _LAYOUT
    ]
