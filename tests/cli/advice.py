"""Finds the commands that the product's source names, in messages, help texts, docstrings and templates."""

import ast
import re
import shlex
from itertools import product
from pathlib import Path

ROOT = Path(__file__).parents[2]
VALUE = "VALUE"
"""Stands for what is known only at run time."""

_COMMANDS = (
    re.compile(r"`raftoral\s([^`]+)(?:`|\Z)"),
    re.compile(r"(?:\A|[:$] |\$\(|>)raftoral ([^`\n<)]+)"),
)
# The functions of the console that build a command from words.
_BUILDERS = {
    "_command": lambda *words: words,
    "_run_action": lambda run, verb, _scope, _effect, *words: (verb, run, *words),
    "_with_reason": lambda run, verb, _effect, *words: (verb, run, *words, "--reason", VALUE),
}


def _texts(node):
    """Return the texts that an expression can have."""
    match node:
        case ast.Constant(str(text)):
            return [text]
        case ast.JoinedStr(parts):
            return ["".join(each) for each in product(*map(_texts, parts))]
        case ast.FormattedValue(value):
            return _texts(value)
        case ast.BinOp(left, ast.Add(), right):
            return _texts(ast.JoinedStr([left, right]))
        case ast.BinOp(ast.Constant(str()) | ast.JoinedStr() as text, ast.Mult()):
            return ["", *_texts(text)]
        case ast.IfExp(_, body, otherwise):
            return _texts(body) + _texts(otherwise)
        case ast.Call(ast.Name(name), args) if name in _BUILDERS:
            words = [_texts(each)[0] for each in args if not isinstance(each, ast.Starred)]
            return [f"`raftoral {shlex.join(_BUILDERS[name](*words))}`"]
    return [VALUE]


def strings(node, is_part=False):
    """Yield each whole string of a syntax tree, and whether it is a docstring."""
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
        yield str(node.value.value), True
        return
    texts = [each for each in _texts(node) if each != VALUE]
    if not is_part:
        yield from ((each, False) for each in texts)
    for child in ast.iter_child_nodes(node):
        yield from strings(child, bool(texts) and not isinstance(node, ast.Call))


def commands_in(source, is_python=True):
    """Yield what follows `raftoral` in each command of a file, and whether it is in a docstring."""
    for text, is_docstring in strings(ast.parse(source)) if is_python else [(source, False)]:
        for pattern in _COMMANDS:
            for command in pattern.findall(text):
                yield " ".join(re.sub(r"\{\{.*?\}\}", VALUE, command).split()), is_docstring


def all_advice():
    """Yield the same for the whole product, after the file's path."""
    for folder in ("raftoral", "repl/raftoral_repl", "grammar/codes", "deploy/chart"):
        for file in sorted((ROOT / folder).rglob("*.*")):
            if file.suffix in (".py", ".html", ".js", ".tmpl", ".md", ".yaml", ".txt"):
                source = file.read_text(encoding="utf-8")
                if re.search(r'raftoral(?! import)[\s"]', source):
                    for found in commands_in(source, file.suffix == ".py"):
                        yield str(file.relative_to(ROOT)), *found
