"""Report *slips* (RPY38): misuses of the API that Python accepts, so that code does not do what it appears to do.

For example, ``if approved:`` tests the handle of a checkpoint, and not ``approved.value``. Some slips are noticed while
the code runs. This package reports those that no object can notice then, and the plainest of the others.

Each module's ``check`` yields a node, a message and a fix for each slip. `code` has the index of a function that they
share.
"""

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
    # `names` resolves the names of the function, and `code` indexes its syntax tree.
    code = Code.of(names.project, names.function)
    for check in (dropped.check, conditions.check, writes.check, environment.check, inlined.check):
        for node, message, fix in check(code):
            if node not in findings.reported:
                # A slip that only spoils the text of a log line is just a warning.
                is_harmless = conditions.is_only_shown(code, node)
                findings.report(CODE, message, node, help=(fix,), is_warning=is_harmless)
    # This check alone also says whether it is certain of a slip. An uncertain one is a warning.
    for (node, message, fix), is_certain in writes.check_arguments(code):
        if node not in findings.reported:
            findings.report(CODE, message, node, help=(fix,), is_warning=not is_certain)
    # `path_uses` are the attributes that would use the disk if their object is a `Path`, such as `x.read_text`.
    check_paths(code, path_uses, findings)
