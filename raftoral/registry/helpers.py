"""The source of a Python workflow's helpers, which is stored only to show how two versions differ.

A *helper* is a function, class or constant that the workflow uses. Its digest is part of the version's hash. Suppose
that versions 1 and 2 of `order` differ only in the helper `price`. A diff of the two workflow functions would be empty.
So a definition also stores the text of its helpers, and `diff_lines` appends those whose digests differ. No run needs
that text, so a deploy that would be too large drops it.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftoral.codec import DECODE_ERRORS, record_reader
from raftoral.errors import CorruptionError
from raftoral.registry.definition import Reach

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.registry.definition import Definition

BATCH_BYTES_MAX: Final = 384 * 1024
"""Definitions of this total size fit into a request and a log entry."""

_read_helpers: Final = record_reader(list[tuple[str, str]])


def trim_helpers(definitions: Sequence[Definition]) -> list[Definition]:
    """Return definitions whose helpers' sources are dropped, from the first on, until a deploy is small enough."""
    excess = sum(len(each.encode()) for each in definitions) - BATCH_BYTES_MAX
    trimmed = []
    for each in definitions:
        trimmed.append(replace(each, helpers=b"") if excess > 0 else each)
        excess -= len(each.helpers)
    return trimmed


def diff_lines(old: Definition, new: Definition) -> list[str]:
    """Return the unified diff of two versions: of their sources, and of the helpers whose digests differ."""
    from difflib import unified_diff  # Every node imports this module, and few show a diff.

    old_lines, new_lines = old.source.splitlines(), new.source.splitlines()
    if old.kind == new.kind == "python":
        before, after = _helpers(old), _helpers(new)
        # Compare by digest, so that a helper that has only moved to another module is not shown.
        shared = {digest for _, digest, _ in before} & {digest for _, digest, _ in after}
        changed = {name for name, digest, _ in (*before, *after) if digest not in shared}
        for lines, helpers in ((old_lines, before), (new_lines, after)):
            for _, text in sorted({(name, text) for name, _, text in helpers if name in changed}):
                lines.extend(["", *text.splitlines()])
    labels = f"{old.name}@{old.version}", f"{new.name}@{new.version}"
    return [*unified_diff(old_lines, new_lines, *labels, lineterm="")]


def _helpers(definition: Definition) -> list[tuple[str, bytes, str]]:
    """Return the name without its module, the digest and the source text of each helper.

    A class with fields has a digest for each field. Those rows get the name and the text of the class.
    """
    try:
        sources = dict(_read_helpers(definition.helpers)) if definition.helpers else {}
    except DECODE_ERRORS as error:
        raise CorruptionError(f"the helpers of {definition} cannot be read: {error}") from None
    helpers = []
    # `pieces` has the name and digest of the workflow's function, followed by those of its helpers.
    for full_name, digest in Reach.of(definition).pieces[1:]:
        # A field, such as `shop.Order.count`, has no source of its own, so take that of its class.
        owner = full_name.rpartition(".")[0]
        name = owner if full_name not in sources and owner in sources else full_name
        text = (
            sources.get(name)
            or f"# {name}: digest {digest.hex()}; source not stored, or needs the scope `operate`"
        )
        helpers.append((name.rpartition(".")[2], digest, text))
    return helpers
