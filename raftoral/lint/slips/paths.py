"""Find the methods of a `pathlib.Path` that use the disk. A path can arrive as a value, without any import.

In ``def report(file: Path)``, the call ``file.read_text()`` may get other contents in a replay. It names nothing that
the lint forbids, so this module infers which expressions are paths: from annotations, from ``/``, from ``.parent`` and
so on. A *kind* is such an inferred, coarse type.

`Code` is an index of one function's syntax tree; its ``bindings`` are the places that bind each variable. `DeepNames`
infers kinds. Its ``target`` and ``top`` resolve an expression, in the function and at a module's top level, for example
to an `External`: a library's dotted name.
"""

from __future__ import annotations

import ast
from typing import TYPE_CHECKING, Final

from raftoral.advice.slips import CODE
from raftoral.lint import rules
from raftoral.lint.kinds import innermost_call
from raftoral.lint.names import External, source_text
from raftoral.lint.slips.code import DeepNames

if TYPE_CHECKING:
    from raftoral.lint.findings import Findings
    from raftoral.lint.modules import Module, Variable
    from raftoral.lint.names import Kind, Target
    from raftoral.lint.slips.code import Code

_COLLECTIONS: Final = frozenset(
    {"collection", "deque", "frozenset", "iterable", "iterator", "list", "sequence", "set", "tuple"}
)
"""In lower case, which also matches the aliases in `typing`."""
_TO_PATH: Final = ("joinpath", "relative_to", "with_name", "with_stem", "with_suffix")


def check_paths(code: Code, uses: list[ast.Attribute], findings: Findings) -> None:
    """Report those of ``uses`` whose object is a path. They are a function's attributes such as ``x.read_text``."""
    if not uses:
        return
    names, module = _PathNames(code), code.function.module
    for node in uses:
        if node in findings.reported or names.kind(node.value) != "path":
            continue
        # `rules.IO` is the lint's rule against I/O: its code, its wording (`does`) and its help.
        message = f"`{source_text(module, node)}` {rules.IO.does}"
        calls = (each.func for each in ast.walk(node) if isinstance(each, ast.Call))
        created = next(filter(_is_path_class, map(names.target, calls)), None)
        # `Path("x").read_text()` is reported as I/O (RPY12), which a comment on the import can allow. A path that
        # arrives as a value is reported with `CODE` (RPY38), the code for misuses that Python accepts.
        if isinstance(created, External):
            findings.report(rules.IO.code, message, node, help=(rules.IO.help,), imported=created)
        else:
            label = "a replay may get another result"
            findings.report(CODE, message, node, label, help=(rules.IO.help,))


def _is_path_class(target: Target | None) -> bool:
    return isinstance(target, External) and target.dotted == rules.PATH


class _PathNames(DeepNames):
    """Also infers the kinds ``path``, and ``paths`` for a collection of them.

    Each method handles one form of expression, and leaves all other cases to the general inference in `DeepNames`.
    """

    def __init__(self, code: Code) -> None:
        super().__init__(code.names.project, code.function)
        for node in code.nodes:
            match node:
                case ast.For(ast.Name(name), items) | ast.comprehension(ast.Name(name), items):
                    # The variable of a loop over paths is a path, unless something else binds it too.
                    if self.kind(items) == "paths" and len(code.bindings.get(name, ())) < 2:
                        self.set_kind(name, "path")
                case _:
                    pass

    def kind(self, node: ast.expr | None) -> Kind | None:
        match node:
            case ast.Name(name) if self.kinds.get(name) == "path":
                return "path"  # Also in a comprehension.
            # `files[0]` or `files[n]`, but no slice.
            case ast.Subscript(items, ast.Constant() | ast.Name()) if self.kind(items) == "paths":
                return "path"
            case _:
                return super().kind(node)

    def _call_kind(self, node: ast.Call) -> Kind | None:
        match node.func:
            case callee if _is_path_class(self.target(callee)):
                return "path"
            case ast.Attribute(owner, method) if method in _TO_PATH and self.kind(owner) == "path":
                return "path"
            case _:
                return super()._call_kind(node)

    def _attribute_kind(self, owner: Kind | None, name: str) -> Kind | None:
        if (owner, name) == ("path", "parent"):
            return "path"
        if (owner, name) == ("path", "parents"):
            return "paths"
        return super()._attribute_kind(owner, name)

    def _binop_kind(self, operator: ast.operator, *kinds: Kind | None) -> Kind | None:
        if isinstance(operator, ast.Div) and "path" in kinds:
            return "path"
        return super()._binop_kind(operator, *kinds)

    def annotation_kind(self, annotation: ast.expr | None, module: Module) -> Kind | None:
        if isinstance(annotation, ast.Subscript):
            origin = ast.unparse(annotation.value).rpartition(".")[2].lower()
            # The arguments in the brackets, as in `Optional[Path]` or `tuple[Path, ...]`.
            parts = getattr(annotation.slice, "elts", [annotation.slice])
            kinds = [
                self.annotation_kind(each, module) for each in parts if ast.unparse(each) != "..."
            ]
            if origin in ("optional", "annotated", "final") and kinds[:1] == ["path"]:
                return "path"
            if origin in _COLLECTIONS and {*kinds} == {"path"}:
                return "paths"
        if _is_path_class(self.top(module, annotation)):
            return "path"
        return super().annotation_kind(annotation, module)

    def _declared_result_kind(self, node: ast.expr | None) -> Kind | None:
        # This method gives the kind of a yielded step's result. Look at the step without options such as
        # `.timeout(...)`.
        call = innermost_call(node)
        # `ReceiveSignal("file", Path)` returns a value of that type.
        if call is not None and self.effect(call) == "ReceiveSignal" and len(call.args) > 1:
            return self.annotation_kind(call.args[1], self.function.module)
        return super()._declared_result_kind(node)

    def _variable_kind(self, variable: Variable) -> Kind | None:
        # The expressions that are assigned to a module variable.
        match variable.values:
            case [ast.Call(callee)] if _is_path_class(self.top(variable.module, callee)):
                return "path"
            case _:
                return super()._variable_kind(variable)
