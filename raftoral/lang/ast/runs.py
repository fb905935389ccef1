"""Syntax nodes for the steps whose target is another run."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.lang.node import node

if TYPE_CHECKING:
    from raftoral.lang.ast.base import Ident, TypeRef
    from raftoral.lang.ast.effects import Compensation
    from raftoral.lang.ast.expressions import Arg, Expr
    from raftoral.lang.ast.statements import Block
    from raftoral.lang.source import Span


@node
class RunTarget:
    """``workflow version n (id)``: a run, and the workflow that gives the types of its messages and result."""

    span: Span
    workflow: Ident
    version: int | None
    id: Expr


@node
class WithStart:
    """``with start (args)``: the input with which a message starts its target, if that is not running."""

    span: Span
    args: tuple[Arg, ...]


@node
class Send:
    """``send x = workflow(id).message(args) with start (args) timeout e compensate ...``."""

    span: Span
    name: Ident | None
    type: TypeRef | None
    target: RunTarget
    message: Ident
    args: tuple[Arg, ...]
    start: WithStart | None = None
    timeout: Expr | None = None
    compensate: Compensation | None = None


@node
class Cancel:
    """``cancel id``."""

    span: Span
    id: Expr


@node
class AwaitRun:
    """``await workflow(id) as v timeout e else { ... }``."""

    span: Span
    target: RunTarget
    name: Ident | None
    timeout: Expr | None
    otherwise: Block | None
