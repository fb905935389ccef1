"""Compare Python definitions in the oldest stored form, which has the source but no digests of the code.

Such a workflow is identified by its tokens. Release 0.1.0 wrote this form; the module is only imported for it.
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
"""Each deprecated name of an effect, with its present name. Replacing one does not count as a change of the code."""


@lru_cache(256)
def is_same_code(deployed: str, local: str) -> bool:
    """Return whether two function sources differ only in comments, layout and deprecated names.

    The stored hash is not used, because for functions with f-strings it depends on the Python version.
    """
    try:
        return _tokens(deployed) == _tokens(local)
    except tokenize.TokenError, SyntaxError:
        return deployed == local


def _tokens(source: str) -> list[tuple[int, str]]:
    """Return the kind and text of each token that matters. The width of an indent does not."""
    return [
        (kind, "" if kind == tokenize.INDENT else _RENAMED.get(text, text))
        for kind, text, *_ in tokenize.generate_tokens(io.StringIO(source).readline)
        if kind not in _LAYOUT
    ]
