"""Python definitions that commit a8fbda7 deployed: it knew a workflow by the tokens of its function.

Imported only for such a definition.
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
"""Replacing a deprecated name is no change of the code."""


@lru_cache(256)
def is_same_code(deployed: str, here: str) -> bool:
    """Return whether two texts of a function differ only in comments, layout and deprecated names.

    The stored hash is not used: it depends on the Python version if the function has an f-string.
    """
    try:
        return _tokens(deployed) == _tokens(here)
    except (tokenize.TokenError, SyntaxError):
        return deployed == here


def _tokens(source: str) -> list[tuple[int, str]]:
    return [
        (kind, "" if kind == tokenize.INDENT else _RENAMED.get(text, text))
        for kind, text, *_ in tokenize.generate_tokens(io.StringIO(source).readline)
        if kind not in _LAYOUT
    ]
