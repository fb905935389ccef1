"""Finds the defaults of a workflow's parameters in its source, for the web console's form that starts a run.

For ``def order(region: str = os.environ["REGION"])``, the form shows that expression as it is written. It is not
evaluated, since the value may be a secret from the environment, and the page's viewer may see only the source.
"""

from __future__ import annotations

import ast
from functools import lru_cache
from textwrap import dedent
from typing import TYPE_CHECKING

from raftoral.lang.ast import WorkflowDef
from raftoral.lang.diagnostics import Diagnostics
from raftoral.lang.parse import parse
from raftoral.lang.source import Source

if TYPE_CHECKING:
    from collections.abc import Mapping


@lru_cache(32)
def parameter_defaults(kind: str, text: str, name: str) -> Mapping[str, str]:
    """Return the text of each default by its parameter; nothing if ``text`` does not define the workflow ``name``.

    ``kind`` is the language. For Python, ``text`` is the source of the workflow's function, and for `.rwf`, that of its
    file.
    """
    return _in_python(text) if kind == "python" else _in_rwf(text, name)


def _in_python(text: str) -> dict[str, str]:
    try:
        statements = ast.parse(dedent(text)).body
    except SyntaxError:  # Another node's Python may be newer.
        return {}
    function = next((each for each in statements if isinstance(each, ast.FunctionDef)), None)
    if function is None:
        return {}
    given = function.args
    # The positional defaults belong to the last parameters, so pair them from the end. A keyword-only parameter without
    # a default has None.
    pairs = [
        *zip(reversed([*given.posonlyargs, *given.args]), reversed(given.defaults), strict=False),
        *zip(given.kwonlyargs, given.kw_defaults, strict=True),
    ]
    return {parameter.arg: ast.unparse(default) for parameter, default in pairs if default}


def _in_rwf(text: str, name: str) -> dict[str, str]:
    source = Source("", text)
    # This is None after a syntax error, which needs no explanation here.
    file = parse(source, Diagnostics(), explain=False)
    return {
        parameter.name.text: source.text[slice(*parameter.default.span)]
        for item in (file.items if file else ())
        # A workflow without a block is only a declaration.
        if isinstance(item, WorkflowDef) and item.block and item.name.text == name
        for parameter in item.params
        if parameter.default is not None
    }
