"""Finds the *slips* of a new `.rwf` version: code that compiles, but whose runs would continue with a wrong value.

`.rwf` is our workflow language. In it, a ``restart`` inside a saga silently drops the compensations that would undo the
saga's steps. The compiler only warns of that. But the deploy of a new version is refused, unless the author has
accepted the warning with a comment, ``# raftoral: allow CODE because ...``.

One slip shows only beside the previous version. If ``transfer(source, target)`` becomes ``transfer(target, source)``, a
caller that passes a list would send the money the wrong way.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.lang.allows import comment_for
from raftoral.lang.calls import VERSION_DIFFERS, allowed_in
from raftoral.lang.differences import moved_parameters
from raftoral.lang.read import read_bundle
from raftoral.lang.verify import decode

if TYPE_CHECKING:
    from raftoral.registry.definition import Definition


def find(new: Definition, old: Definition | None = None) -> list[str]:
    """Describe each slip in the source of a `.rwf` version, and each parameter that it has moved since ``old``."""
    # `read_bundle` compiles the stored source, which includes its imports. `comment_for` returns the text of the
    # `allow` comment, for the advice.
    found = [
        f"line {new.source.count(chr(10), 0, each.span.start) + 1}: {each.message} [{each.code}]; correct it, "
        f"or write `{comment_for(each.code)}`"
        for each in read_bundle(new.source).diagnostics.all()
        if each.is_slip
    ]
    # `VERSION_DIFFERS` is the code of the warning about moved parameters. The author can allow it for a workflow.
    is_allowed = (new.name, new.version) in allowed_in(new.source, VERSION_DIFFERS)
    if old is None or old.kind != "rwf" or is_allowed:
        return found
    # `ir` is a version's compiled program.
    return found + [
        f"{text}, so a caller of version {old.version} that passes values by position would fill another parameter; "
        f"add new parameters at the end, or write `{comment_for(VERSION_DIFFERS)}` at the workflow"
        for text in moved_parameters(decode(old.ir), decode(new.ir))
    ]
