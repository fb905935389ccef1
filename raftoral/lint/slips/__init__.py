"""Report the slips that no object can notice at run time, and the plainest of the others (RPY38)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.advice.slips import CODE
from raftoral.lint.slips import conditions, dropped, environment, inlined, writes
from raftoral.lint.slips.code import Code
from raftoral.lint.slips.paths import check_paths

if TYPE_CHECKING:
    import ast

    from raftoral.lint.findings import Findings
    from raftoral.lint.kinds import Names


def check_slips(names: Names, path_uses: list[ast.Attribute], findings: Findings) -> None:
    """Report the slips of one function, except where another rule has applied."""
    code = Code.of(names.project, names.function)
    for check in (dropped.check, conditions.check, writes.check, environment.check, inlined.check):
        for node, message, fix in check(code):
            if node not in findings.reported:
                is_harmless = conditions.is_only_shown(code, node)
                findings.report(CODE, message, node, help=(fix,), is_warning=is_harmless)
    for (node, message, fix), is_certain in writes.check_arguments(code):
        if node not in findings.reported:
            findings.report(CODE, message, node, help=(fix,), is_warning=not is_certain)
    check_paths(code, path_uses, findings)
