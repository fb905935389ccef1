"""Suggests the JSON that an option's invalid value means."""

from __future__ import annotations

import ast
import json
import os
import re
import shlex
from contextlib import suppress
from typing import Final

LENGTH_MAX: Final = 200

_WORDS: Final = {
    **dict.fromkeys(("true", "yes", "y", "on"), "true"),
    **dict.fromkeys(("false", "no", "n", "off"), "false"),
    **dict.fromkeys(("null", "none", "nil"), "null"),
}
_TOKEN: Final = re.compile(r"""'[^'\\]*'|"(?:[^"\\]|\\.)*"|\b(?:True|False|None)\b""")


def json_advice(text: str, option: str) -> str:
    """Return a sentence that says how to write ``text``."""
    if is_file_name(text):
        return f"To read that file, write {option} {shlex.quote(f'@{text}')}"
    meant = _meant(text.strip()) if len(text) <= LENGTH_MAX else None
    as_string = f"{option} {shlex.quote(_string(text))}"
    if meant is not None:
        other = f", or for a string {as_string}" if text.isalpha() else ""
        return f"Write {option} {shlex.quote(meant)}{other}"
    if text.strip()[:1] in ("", "{", "[", '"') or len(text) > 60:
        return f'Write {option} \'{{"name": "value"}}\', @FILE or -'
    return f"For a string, write {as_string}"


def is_file_name(text: str) -> bool:
    """Return whether a value without ``@`` is the name of a file, and not JSON."""
    is_name = text.endswith(".json") or os.path.isfile(text)  # noqa: PTH113 - it never raises
    return is_name and not text.startswith("@") and _literal(text) is None


def _meant(text: str) -> str | None:
    before, *parts = re.split(r"(?:^|[,&;\s]+)(\w+)=", text)
    if before or not parts:
        return _literal(text)
    pairs = zip(parts[::2], parts[1::2], strict=True)
    fields = (f"{_string(name)}: {_literal(value) or _string(value)}" for name, value in pairs)
    return f"{{{', '.join(fields)}}}"


def _literal(text: str) -> str | None:
    """Respell a Python literal as JSON. Numbers keep their digits."""

    def respell(token: re.Match[str]) -> str:
        return token[0] if token[0][0] == '"' else _string(ast.literal_eval(token[0]))

    with suppress(ValueError, SyntaxError):
        spelled = _WORDS.get(text.lower()) or _TOKEN.sub(respell, text)
        json.loads(spelled, parse_constant=int)  # `int` refuses NaN.
        return spelled
    return None


def _string(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)
